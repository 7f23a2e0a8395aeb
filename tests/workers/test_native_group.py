"""The native all-reduce, run in threads, is exact on all members and aborts when one fails."""

import gc
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from paceline.errors import AddressError
from paceline.sums.group import GroupBroken
from paceline.workers.groups.native import group as own_group
from paceline.workers.groups.native import shared_buffers, shared_memory_allreduce, socket_allreduce
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint
from tests.support.models import HANGS_S, wait_for

TOKEN = b"t" * 32

PLACES = ["a", "aa", "aaaa", "ab", "abc", "abcd", "aabb", "abab", "aaabb", "aab"]
"""Each letter is the host of a member."""


@dataclass(frozen=True)
class Member:
    address: str
    host: str


class World:
    """Members at these hosts, each with a door, and with one group after another."""

    def __init__(self, folder: Path, hosts: str, encrypted: bool = False) -> None:
        addresses = ["tls:127.0.0.1:0" if encrypted else f"unix:{folder}/{index}" for index in range(len(hosts))]
        self.doors = [PeerEndpoint(address, TOKEN) for address in addresses]
        self.members = [Member(door.address, host) for door, host in zip(self.doors, hosts, strict=True)]
        self._generation = 0
        self._threads = ThreadPoolExecutor(len(hosts))

    def groups(self, who: Sequence[int] | None = None) -> list[NativeGroup]:
        who = range(len(self.doors)) if who is None else who
        members = [self.members[index] for index in who]
        self._generation += 1
        return [NativeGroup(self.doors[i], self._generation, rank, members) for rank, i in enumerate(who)]

    def run(self, groups: Sequence[NativeGroup], work: Callable[[NativeGroup], Any]) -> list[Any]:
        """What `work` returns for each member, all at the same time."""
        return [done.result(HANGS_S) for done in [self._threads.submit(work, group) for group in groups]]

    def close(self) -> None:
        for door in self.doors:
            door.close()
        self._threads.shutdown()


@pytest.fixture
def worlds(tmp_path: Path) -> Iterator[Callable[[str], World]]:
    made: list[World] = []

    def make(hosts: str, encrypted: bool = False) -> World:
        (tmp_path / str(len(made))).mkdir()
        made.append(World(tmp_path / str(len(made)), hosts, encrypted))
        return made[-1]

    yield make
    for world in made:
        world.close()


def values(numel: int, dtype: torch.dtype, seed: int) -> Tensor:
    """Whole numbers that add up exactly in every dtype."""
    return torch.randint(-8, 8, (numel,), generator=torch.Generator().manual_seed(seed)).to(dtype)


def summed(group: NativeGroup, tensors: Sequence[Tensor]) -> list[Tensor]:
    for tensor in tensors:
        group.begin(tensor)
    group.finish()
    return list(tensors)


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Little is much: all that is cut into chunks, is."""
    monkeypatch.setattr(socket_allreduce, "MIN_BYTES", 1000)
    monkeypatch.setattr(socket_allreduce, "MAX_BYTES", 3000)
    monkeypatch.setattr(shared_memory_allreduce, "CHUNK_BYTES", 3000)
    monkeypatch.setattr(own_group, "CHUNK_BYTES", 10_000)


@pytest.mark.parametrize("hosts", PLACES)
def test_sums_are_exact_and_the_same_everywhere(worlds, hosts, small_chunks):
    """Of any size and dtype, in the group's memory, in any other, and without order; many begun before one is done."""
    world = worlds(hosts)
    dtypes = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.complex64]
    cases = [(numel, dtype) for numel in (0, 1, len(hosts) + 1, 6001) for dtype in dtypes]

    def work(group: NativeGroup) -> list[Tensor]:
        given = []
        for seed, (numel, dtype) in enumerate(cases):
            mine = values(numel, dtype, seed * 100 + group.rank)
            within = group.empty(numel + 5, dtype)[5:]
            given += [mine, within.copy_(mine), torch.stack([mine, mine], 1)[:, 0]]
        return summed(group, given)

    groups = world.groups()
    for _ in range(2):
        for results in zip(*world.run(groups, work), strict=True):
            number, numel, dtype = 0, results[0].numel(), results[0].dtype
            number = cases.index((numel, dtype))
            total = sum(values(numel, dtype, number * 100 + rank) for rank in range(len(hosts)))
            assert all(torch.equal(result, total) for result in results), (numel, dtype)


def test_encrypted_sums_between_hosts_are_the_same(worlds):
    world = worlds("abca", encrypted=True)
    results = world.run(world.groups(), lambda group: summed(group, [values(1_000_001, torch.float32, group.rank)])[0])
    total = sum(values(1_000_001, torch.float32, rank) for rank in range(4))
    assert all(torch.equal(result, total) for result in results)


@pytest.mark.parametrize("hosts", ["aaa", "abc", "aabb"])
def test_narrow_sums_are_rounded_once_and_the_same_in_every_run(worlds, hosts):
    world = worlds(hosts)
    for dtype in torch.float16, torch.bfloat16, torch.float32:
        given = [torch.randn(5000, generator=torch.Generator().manual_seed(r)).to(dtype) for r in range(len(hosts))]
        groups = world.groups()

        def work(group: NativeGroup, given: list[Tensor] = given) -> Tensor:
            return summed(group, [given[group.rank].clone()])[0]

        runs = [world.run(groups, work) for _ in range(3)]
        assert all(torch.equal(result, runs[0][0]) for results in runs for result in results)
        exact = torch.stack([one.double() for one in given]).sum(0)
        assert torch.allclose(runs[0][0].double(), exact, rtol=torch.finfo(dtype).eps, atol=1e-6)


@pytest.mark.parametrize("hosts", ["a", "aaa", "abc", "aab"])
def test_broadcast(worlds, hosts, small_chunks):
    world = worlds(hosts)

    def work(group: NativeGroup) -> bool:
        for source in range(group.size):
            for given in torch.randn(300, 17), torch.tensor([True, False]), torch.tensor(-0.0), torch.empty(0, 3):
                mine = given.clone() if group.rank == source else torch.zeros_like(given)
                group.broadcast(mine, source)
                assert mine.shape == given.shape
                sent.setdefault((source, given.shape), []).append(mine)
        strided = torch.full((40, 50), group.rank).t()
        group.broadcast(strided, group.size - 1)
        return bool((strided == group.size - 1).all())

    sent: dict[Any, list[Tensor]] = {}
    assert all(world.run(world.groups(), work))
    for copies in sent.values():
        assert len(copies) == len(hosts)
        assert all(copy.numpy().tobytes() == copies[0].numpy().tobytes() for copy in copies)


def test_an_open_group_accepts_peers_after_a_newer_one_exists(worlds):
    world = worlds("ab")
    mine = [NativeGroup(world.doors[0], generation, 0, world.members) for generation in (1, 2)]
    theirs = [NativeGroup(world.doors[1], generation, 1, world.members) for generation in (1, 2)]
    for both in zip(mine, theirs, strict=True):
        for (result,) in world.run(both, lambda group: summed(group, [torch.ones(5)])):
            assert (result == 2).all()


@pytest.mark.parametrize("hosts", ["aaa", "abc", "aabb"])
@pytest.mark.parametrize("phase", ["before the others are there", "begun", "waiting"])
def test_an_aborted_group_breaks_for_all_and_the_next_one_works_at_once(worlds, hosts, phase):
    before = open_files()
    world = worlds(hosts)
    groups = world.groups()
    if phase != "before the others are there":
        world.run(groups, lambda group: summed(group, [torch.ones(5000)]))
    enough = threading.Barrier(len(hosts))

    def use(group: NativeGroup) -> None:
        if group.rank != 1 or phase == "begun":
            group.begin(torch.ones(5000))
        if group.rank == 1:
            group.abort()
        group.finish()
        group.begin(torch.ones(1))  # whoever had all it needed finds out now
        group.finish()

    def work(group: NativeGroup) -> None:
        if group.rank == 1 and phase == "before the others are there":
            group.abort()
        with pytest.raises(GroupBroken):
            use(group)
        with pytest.raises(GroupBroken):
            group.begin(torch.ones(1))
        enough.wait(HANGS_S)
        group.close()

    world.run(groups, work)
    again = world.groups()
    for (result,) in world.run(again, lambda group: summed(group, [torch.ones(5000)])):
        assert (result == len(hosts)).all()
    world.run(again, NativeGroup.close)
    world.close()
    del groups, again
    wait_for(lambda: open_files() <= before)


@pytest.mark.parametrize(("hosts", "is_late"), [("aa", False), ("aab", False), ("aab", True)])
def test_unmappable_shared_memory_raises(worlds, hosts, is_late, monkeypatch):
    """Not taken for a lost member, after which all would try again for ever."""

    def refuse(path: str, nbytes: int) -> None:
        raise AddressError(f"cannot map shared memory at {path}", "")

    monkeypatch.setattr(shared_buffers.Segment, "attach", refuse)

    def work(group: NativeGroup) -> type[Exception]:
        if is_late and group.rank == 1:
            wait_for(lambda: group._reducer._received)
        with pytest.raises((AddressError, GroupBroken)) as raised:
            summed(group, [torch.ones(5000)])
        return raised.type

    world = worlds(hosts)
    assert AddressError in world.run(world.groups(), work)


def open_files() -> int:
    """Sockets and shared memory of this process, but for what is garbage already."""
    gc.collect()
    return len(os.listdir("/proc/self/fd"))
