"""Compare paceline's all-reduce with Gloo's, in the same single-threaded processes."""

import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.harness import Pair, answer, free_port, interleave, row
from paceline.costs.collectives import ring_all_reduce
from paceline.costs.units import BitsPerSecond, Bytes, Count
from paceline.links import transport
from paceline.links.emulation import namespaces
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint

TOKEN = b"benchmark" * 4
PORT, STORE_PORT = 7000, 7001


@dataclass(frozen=True)
class Member:
    rank: int
    address: str
    host: str


class Ranks:
    """Processes that run all-reduces. Rank i listens at `addresses[i]`, in the namespace `names[i]` and the rack
    `racks[i]`."""

    def __init__(self, addresses: Sequence[str], store: str, names: Sequence[str] = (), racks: str = "") -> None:
        self._pairs: list[Pair] = []
        try:
            for rank in range(len(addresses)):
                with namespaces.inside(names[rank]) if names else contextlib.nullcontext():
                    self._pairs.append(Pair(member, rank, addresses, store, bool(names), racks))
            for pair in self._pairs:
                pair.start()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Ranks:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for pair in self._pairs:
            pair.close()

    def case(self, way: str, numel: int, count: int = 1) -> Callable[[], float]:
        """Return a case that measures the median time of `count` sums on the slowest rank."""

        def seconds() -> float:
            for pair in self._pairs:
                pair.post(0, "time_sums", way, numel, count)
            return max(pair.receive() for pair in self._pairs)

        return seconds


def member(
    pipe: Connection, _index: int, rank: int, addresses: Sequence[str], store: str, is_far: bool, racks: str
) -> None:
    """One rank, which is a member of paceline's groups and of a Gloo group."""
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0" if is_far else "lo"
    endpoint = PeerEndpoint(addresses[rank], TOKEN)  # All ranks listen before the next call lets any of them dial.
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=len(addresses))
    members = [Member(i, address, address if is_far else transport.host()) for i, address in enumerate(addresses)]
    ways: dict[str, Callable[[torch.Tensor], object]] = {"gloo": dist.all_reduce}
    groups = []
    for generation, (way, where) in enumerate({"paceline": "", "racks": racks}.items()):
        groups.append(NativeGroup(endpoint, generation, rank, members, where))
        ways[way] = partial(add, groups[-1])
        add(groups[-1], torch.zeros(1))  # all are there, before they turn to the next one
    memory: dict[int, torch.Tensor] = {}

    def time_sums(way: str, numel: int, count: int) -> float:
        if numel not in memory:
            memory[numel] = groups[0].empty(numel, torch.float32).zero_()
        taken = []
        for _ in range(count):
            began_s = time.perf_counter()
            ways[way](memory[numel])
            taken.append(time.perf_counter() - began_s)
        return statistics.median(taken)

    answer(pipe, time_sums=time_sums)


def add(group: NativeGroup, values: torch.Tensor) -> None:
    group.begin(values)
    group.finish()


def allreduce(long: bool = False) -> Iterator[dict[str, Any]]:
    """All-reduce of 100 MB and 400 B over 2 and 4 ranks of one host, compared with Gloo."""
    for count in (2, 4):
        with tempfile.TemporaryDirectory(prefix="ours-") as folder:
            addresses = [f"unix:{folder}/{rank}" for rank in range(count)]
            with Ranks(addresses, f"tcp://127.0.0.1:{free_port()}") as ranks:
                for what, numel, sums, target in (("100 MB", 25_000_000, 3, 2.5), ("400 B", 100, 300, 5.0)):
                    cases = {way: ranks.case(way, numel, sums) for way in ("gloo", "paceline")}
                    interleave(cases, 1)
                    seen = interleave(cases, 21 if long else 7)
                    yield row(
                        f"allreduce: sum of {what} over {count} ranks of one host, Gloo / paceline",
                        (seen["gloo"], seen["paceline"]),
                        target,
                        cases=("gloo", "paceline"),
                        how=f"each run is the median time of {sums} sums on the slowest rank, and the sides take turns",
                        higher_is_better=True,
                    )


def allreduce_hosts(long: bool = False) -> Iterator[dict[str, Any]]:
    """All-reduce between network namespaces: a ring compared with its formula and Gloo, and two racks."""
    if lacking := namespaces.why_unavailable():
        raise ImportError(lacking)
    addresses = [f"tcp:{namespaces.address(rank)}:{PORT}" for rank in range(4)]
    store = f"tcp://{namespaces.address(0)}:{STORE_PORT}"
    how = "the time of one sum on the slowest rank; the sides take turns"
    repetitions = 21 if long else 5

    rate, numel = 1e9, 25_000_000
    with namespaces.star(4, rate) as names, Ranks(addresses, store, names) as ranks:
        cases = {way: ranks.case(way, numel) for way in ("gloo", "paceline")}
        interleave(cases, 1)
        seen = interleave(cases, repetitions)
    formula = float(ring_all_reduce(Bytes(4 * numel), Count(4), BitsPerSecond(rate)))
    for other, taken, target in (("the formula", [formula] * repetitions, 0.9), ("Gloo", seen["gloo"], None)):
        yield row(
            f"allreduce_hosts: ring of 100 MB over 4 hosts at 1 Gbit/s, {other} / paceline",
            (taken, seen["paceline"]),
            target,
            cases=(other, "paceline"),
            how=how,
            higher_is_better=True,
        )

    rate, between, numel = 4e8, 1e8, 2_500_000
    in_turn = (0, 2, 1, 3)  # each neighbour in the flat ring is in the other rack
    addresses = [addresses[host] for host in in_turn]
    with (
        namespaces.racks([2, 2], rate, between) as names,
        Ranks(addresses, store, [names[host] for host in in_turn], "abab") as ranks,
    ):
        cases = {way: ranks.case(way, numel) for way in ("gloo", "paceline", "racks")}
        interleave(cases, 1)
        seen = interleave(cases, repetitions)
    for other, way, target in (("the flat ring in its worst order", "paceline", 1.6), ("Gloo", "gloo", None)):
        yield row(
            f"10 MB over two racks with a quarter of the bandwidth between them, {other} / hierarchical",
            (seen[way], seen["racks"]),
            target,
            cases=(other, "hierarchical"),
            how=how,
            higher_is_better=True,
        )
