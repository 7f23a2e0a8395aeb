"""Sums over torch.distributed: right, the same on all members, and ended when a member is gone or silent."""

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import torch

from paceline.links.emulation import namespaces
from paceline.protocol import messages as m
from paceline.sums.group import GroupBroken
from paceline.workers.groups.torch_distributed import TorchGroup, TorchGroupFactory

CPU = torch.device("cpu")


class Members:
    """Several members in one process, each with a thread of its own."""

    def __init__(self, count: int) -> None:
        self.peers = [TorchGroupFactory("127.0.0.1", CPU) for _ in range(count)]
        self.generation = -1
        self.pool = ThreadPoolExecutor(count)

    def meet(self, ranks: list[int]) -> list[TorchGroup]:
        self.generation += 1
        members = tuple(m.GroupMember(rank, 0, self.peers[rank].address, "") for rank in ranks)
        return [self.peers[rank].group(m.Group(self.generation, members, ranks[0]), rank) for rank in ranks]

    def each(self, groups: list[TorchGroup], call: Callable[[TorchGroup], Any]) -> list[Future[Any]]:
        return [self.pool.submit(call, group) for group in groups]


@pytest.fixture
def members() -> Iterator[Members]:
    found = Members(3)
    yield found
    found.pool.shutdown()
    for peers in found.peers:
        peers.close()


def summed(group: TorchGroup, *values: torch.Tensor) -> tuple[torch.Tensor, ...]:
    for each in values:
        group.begin(each)
    group.finish()
    return values


def test_sums_and_broadcasts_are_the_same_on_all(members: Members) -> None:
    groups = members.meet([0, 1, 2])
    generator = torch.Generator().manual_seed(0)
    mine = [
        [
            torch.randn(numel, generator=generator, dtype=dtype)
            for numel in (1, 2, 1000)
            for dtype in (torch.float64, torch.float32)
        ]
        for _ in groups
    ]
    expected = [sum(each) for each in zip(*mine, strict=True)]
    found = [
        f.result() for f in members.each(groups, lambda group: summed(group, *(t.clone() for t in mine[group.rank])))
    ]
    for one, others, right in zip(found[0], zip(*found, strict=True), expected, strict=True):
        assert all(torch.equal(one, other) for other in others)
        torch.testing.assert_close(one, right)

    def hear(group: TorchGroup) -> torch.Tensor:
        values = torch.full((5,), float(group.rank))
        group.broadcast(values, 1)
        return values

    assert all(torch.equal(f.result(), torch.ones(5)) for f in members.each(groups, hear))
    alone = members.meet([2])[0]
    assert torch.equal(summed(alone, torch.ones(3))[0], torch.ones(3))
    for group in (*groups, alone):
        group.close()


def test_a_closed_group_does_not_keep_its_store_running() -> None:
    """A fork that collects a running store as garbage crashes."""
    factory = TorchGroupFactory("127.0.0.1", CPU)
    host, _, port = factory.address.rpartition(":")
    group = factory.group(m.Group(0, (m.GroupMember(0, 0, factory.address, ""),), 0), 0)
    group.close()
    factory.close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)), 5).close()


@pytest.mark.parametrize("linked", [True, False])
def test_a_silent_member_holds_up_nobody_once_one_aborts(members: Members, linked: bool) -> None:
    """Also where the members have not met yet; and the others can sum among themselves afterwards."""
    groups = members.meet([0, 1, 2])
    if linked:
        for future in members.each(groups, lambda group: summed(group, torch.ones(4))):
            future.result()
    began = [threading.Event(), threading.Event()]

    def wait(group: TorchGroup) -> None:
        began[group.rank].set()
        with pytest.raises(GroupBroken):
            summed(group, torch.ones(100_000), torch.ones(10))
        group.close()

    waiting = members.each(groups[:2], wait)
    for event in began:
        event.wait()
    groups[0].abort()
    for future in waiting:
        future.result()
    survivors = members.meet([0, 1])
    for future in members.each(survivors, lambda group: summed(group, torch.ones(4))):
        assert torch.equal(future.result()[0], torch.full((4,), 2.0))
    for group in (*survivors, groups[2]):
        group.close()


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason=namespaces.why_unavailable())
def test_members_on_hosts_of_their_own() -> None:
    """They reach each other at the addresses that they registered, and nowhere else."""
    with namespaces.star(3, 1e9) as names, ThreadPoolExecutor(3) as pool:
        inside = threading.Barrier(3)

        def open_door(host: int) -> TorchGroupFactory:
            namespaces.enter(names[host])
            inside.wait()  # so that each has a thread of its own
            return TorchGroupFactory(namespaces.address(host), CPU)

        peers = list(pool.map(open_door, range(3)))
        members = tuple(m.GroupMember(rank, 0, each.address, str(rank)) for rank, each in enumerate(peers))

        def add(_: int) -> torch.Tensor:
            host = next(i for i in range(3) if i not in taken and _is_here(namespaces.address(i)))
            taken.add(host)
            inside.wait()
            group = peers[host].group(m.Group(0, members, 0), host)
            (values,) = summed(group, torch.full((100_000,), float(host + 1)))
            group.close()
            return values

        taken: set[int] = set()
        assert all(torch.equal(values, torch.full((100_000,), 6.0)) for values in pool.map(add, range(3)))
        for each in peers:
            each.close()


def _is_here(address: str) -> bool:
    """Whether this thread's host has the address."""
    with socket.socket() as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
        return True
