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
from paceline.sums.group_sum import GroupAverage
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint

TOKEN = b"benchmark" * 4
STORE_PORT = 7000
FIRST_PORT = 7001


@dataclass(frozen=True)
class Member:
    rank: int
    address: str
    host: str


class Ranks:
    """Processes that run all-reduces. Rank i listens at `addresses[i]`, in the namespace `names[i]`."""

    def __init__(self, addresses: Sequence[str], store: str, names: Sequence[str] = ()) -> None:
        self._pairs: list[Pair] = []
        try:
            for rank in range(len(addresses)):
                with namespaces.inside(names[rank]) if names else contextlib.nullcontext():
                    self._pairs.append(Pair(member, rank, addresses, store, names))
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
    pipe: Connection, _index: int, rank: int, addresses: Sequence[str], store: str, names: Sequence[str]
) -> None:
    """One rank, which is a member of paceline's groups and of a Gloo group."""
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0" if names else "lo"
    endpoint = PeerEndpoint(addresses[rank], TOKEN)  # All ranks listen before the next call lets any of them dial.
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=len(addresses))
    members = [Member(i, address, names[i] if names else transport.host()) for i, address in enumerate(addresses)]
    groups = []
    for generation, links_all in enumerate((False, True)):
        groups.append(NativeGroup(endpoint, generation, rank, members, links_all=links_all))
        add(groups[-1], torch.zeros(1))  # all are there, before they turn to the next one
    ways: dict[str, Callable[[torch.Tensor], object]] = {
        "gloo": dist.all_reduce,
        "paceline": partial(add, groups[0]),
        "peer sum": partial(average_as_peers, groups[1]),
    }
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


def average_as_peers(group: NativeGroup, values: torch.Tensor) -> None:
    """Take the sum that serves machines and codecs, without a codec."""
    average = GroupAverage(group, None, {0: values}, ())
    group.finish()
    average.reduce([1.0] * group.size)
    group.finish()
    average.finish()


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
    """All-reduce between network namespaces, compared with its formula, Gloo and the sum that serves machines."""
    if lacking := namespaces.why_unavailable():
        raise ImportError(lacking)
    rate = 1e9
    numel = 25_000_000
    repetitions = 21 if long else 5
    formula = float(ring_all_reduce(Bytes(4 * numel), Count(4), BitsPerSecond(rate)))

    ring = _time_between_hosts((0, 1, 2, 3), rate, numel, repetitions)
    ring["the formula"] = [formula] * repetitions
    shared_hosts = _time_between_hosts((0, 0, 1, 1), rate, numel, repetitions)
    for what, seen in (("ring of 100 MB over 4 hosts", ring), ("100 MB over 2 hosts of 2 ranks", shared_hosts)):
        for other in [way for way in seen if way != "paceline"]:
            yield row(
                f"allreduce_hosts: {what} at 1 Gbit/s, {other} / paceline",
                (seen[other], seen["paceline"]),
                0.9 if other == "the formula" else None,
                cases=(other, "paceline"),
                how="the time of one sum on the slowest rank; the sides take turns",
                higher_is_better=True,
            )


def _time_between_hosts(
    hosts: Sequence[int], bits_per_s: float, numel: int, repetitions: int
) -> dict[str, list[float]]:
    """Return each way's seconds for a sum among ranks that run on these `hosts`."""
    addresses = [f"tcp:{namespaces.address(host)}:{FIRST_PORT + rank}" for rank, host in enumerate(hosts)]
    store = f"tcp://{namespaces.address(0)}:{STORE_PORT}"
    with (
        namespaces.star(len(set(hosts)), bits_per_s) as names,
        Ranks(addresses, store, [names[host] for host in hosts]) as ranks,
    ):
        cases = {way: ranks.case(way, numel) for way in ("gloo", "peer sum", "paceline")}
        interleave(cases, 1)
        return interleave(cases, repetitions)
