"""Collectives in the latency-bandwidth model: n ranks, latency a, payload S, full-duplex bandwidth B."""

import math
from typing import Literal

from paceline.costs.transfer import NO_TIME, rate
from paceline.costs.units import ONE, BitsPerSecond, Bytes, BytesPerSecond, Count, Seconds, checked
from paceline.errors import JobError

Operation = Literal["all-reduce", "all-gather", "reduce-scatter", "broadcast", "reduce", "all-to-all"]


def _check(ranks: Count) -> None:
    if ranks < 1:
        raise JobError(f"{ranks} ranks", "give 1 or more")


@checked
def ring_all_reduce(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """2 (n − 1) (a + S/(n B)): a reduce-scatter and an all-gather round a ring. Source: Patarasuk and Yuan 2009.

    >>> ring_all_reduce("1 GB", 4, "80 Gbit/s")
    Seconds('150 ms')
    """
    _check(ranks)
    return Seconds(2 * (ranks - 1) * (latency + payload / (ranks * rate(link))))


@checked
def halving_all_reduce(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """2 ⌈log₂ n⌉ a + 2 (n − 1)/n S/B: recursive halving, and doubling back, for any number of ranks. Source: Thakur,
    Rabenseifner and Gropp 2005; Träff 2024, arXiv 2410.14234, for other numbers than powers of two.

    >>> halving_all_reduce("1 GB", 4, "80 Gbit/s", "1 ms")
    Seconds('154 ms')
    """
    _check(ranks)
    return Seconds(2 * math.ceil(math.log2(ranks)) * latency + sent(payload, ranks) / rate(link))


@checked
def direct_all_reduce(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """2 a + 2 (n − 1)/n S/B: each rank reduces one shard, with n − 1 concurrent messages per phase. Source: the
    pairwise exchange of Thakur, Rabenseifner and Gropp 2005.

    >>> direct_all_reduce("1 GB", 4, "80 Gbit/s", "1 ms")
    Seconds('152 ms')
    """
    _check(ranks)
    return Seconds((2 * latency if ranks > 1 else 0.0) + sent(payload, ranks) / rate(link))


@checked
def sent(payload: Bytes, ranks: Count) -> Bytes:
    """Bytes per rank in a bandwidth-optimal all-reduce: 2 (n − 1)/n S. Source: Patarasuk and Yuan 2009.

    >>> sent("1 GB", 4)
    Bytes('1.5 GB')
    """
    _check(ranks)
    return Bytes(2 * (ranks - 1) / ranks * payload)


@checked
def summing(payload: Bytes, ranks: Count, sums: BytesPerSecond) -> Seconds:
    """Non-overlapped reduction time per rank in a flat or hierarchical all-reduce: (n − 1)/n S/γ, where γ is `sums`.
    Source: Thakur, Rabenseifner and Gropp 2005.

    >>> summing("1 GB", 4, "10 GB/s")
    Seconds('75 ms')
    """
    _check(ranks)
    return Seconds((ranks - 1) / ranks * payload / sums)


@checked
def tree_all_reduce(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """2 ⌈log₂ n⌉ a + 2 S/B: a double binary tree, pipelined, so that each link carries the payload up and down once.
    Source: Sanders, Speck and Träff 2009.

    >>> tree_all_reduce("1 GB", 4, "80 Gbit/s", "1 ms")
    Seconds('204 ms')
    """
    _check(ranks)
    return Seconds(2 * math.ceil(math.log2(ranks)) * latency + (2 * payload / rate(link) if ranks > 1 else 0.0))


@checked
def hierarchical_all_reduce(
    payload: Bytes,
    per_host: Count,
    hosts: Count,
    inner: BitsPerSecond,
    outer: BitsPerSecond,
    inner_latency: Seconds = NO_TIME,
    outer_latency: Seconds = NO_TIME,
) -> Seconds:
    """A reduce-scatter within each host, a ring all-reduce between hosts of each rank's part, an all-gather within. The
    ranks of a host share its outer link. Source: Mikami et al. 2018, arXiv 1811.05233, 2D-torus all-reduce.

    >>> hierarchical_all_reduce("1 GB", 8, 4, "2400 Gbit/s", "80 Gbit/s")
    Seconds('155.8 ms')
    """
    within = ring_all_reduce(payload, per_host, inner, inner_latency)
    return Seconds(within + ring_all_reduce(payload, hosts, outer, outer_latency))


@checked
def ring_over_groups(
    payload: Bytes,
    ranks: Count,
    link: BitsPerSecond,
    crossings: Count = ONE,
    latency: Seconds = NO_TIME,
) -> Seconds:
    """2 (n − 1) (a + c S/(n B)): a ring that crosses each group's single uplink c times. c is 1 if a group's ranks are
    adjacent, and at worst the group size. Source: Patarasuk and Yuan 2009.

    >>> ring_over_groups("1 GB", 8, "80 Gbit/s"), ring_over_groups("1 GB", 8, "80 Gbit/s", 4)
    (Seconds('175 ms'), Seconds('700 ms'))
    """
    if crossings < 1:
        raise JobError(f"{crossings} crossings", "give 1 or more")
    return ring_all_reduce(Bytes(crossings * payload), ranks, link, latency)


@checked
def all_gather(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """(n − 1) (a + S/(n B)), where S is the gathered size. Source: Chan et al. 2007.

    >>> all_gather("1 GB", 4, "80 Gbit/s")
    Seconds('75 ms')
    """
    _check(ranks)
    return Seconds((ranks - 1) * (latency + payload / (ranks * rate(link))))


@checked
def reduce_scatter(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """(n − 1) (a + S/(n B)), where S is each rank's input size. Source: Chan et al. 2007.

    >>> reduce_scatter("1 GB", 4, "80 Gbit/s")
    Seconds('75 ms')
    """
    return all_gather(payload, ranks, link, latency)


@checked
def broadcast(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """⌈log₂ n⌉ a + S/B: the lower bound (Chan et al. 2007), which two pipelined trees approach (Sanders, Speck and
    Träff 2009).

    >>> broadcast("1 GB", 8, "80 Gbit/s", "1 ms")
    Seconds('103 ms')
    """
    _check(ranks)
    return Seconds(math.ceil(math.log2(ranks)) * latency + (payload / rate(link) if ranks > 1 else 0.0))


@checked
def all_to_all(payload: Bytes, ranks: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """(n − 1) (a + S/(n B)), where S is each rank's input size. Source: Thakur et al. 2005.

    >>> all_to_all("1 GB", 8, "80 Gbit/s")
    Seconds('87.5 ms')
    """
    return all_gather(payload, ranks, link, latency)


@checked
def bus_bandwidth(payload: Bytes, time: Seconds, ranks: Count, operation: Operation = "all-reduce") -> BytesPerSecond:
    """What each link carried, from a measured time: S/t times 2 (n − 1)/n for an all-reduce, 1 for broadcast and
    reduce, (n − 1)/n for the others. Source: NVIDIA's nccl-tests, PERFORMANCE.md.

    >>> bus_bandwidth("1 GB", "10 ms", 8)
    BytesPerSecond('175 GB/s')
    """
    _check(ranks)
    part = (ranks - 1) / ranks
    factor = {"all-reduce": 2 * part, "broadcast": 1.0, "reduce": 1.0}.get(operation, part)
    return BytesPerSecond(payload / time * factor)


@checked
def matmul_sent(
    layout: Literal["column", "row", "summa"],
    rows: Count,
    inner: Count,
    columns: Count,
    ranks: Count,
    element: Bytes = Bytes(4),  # noqa: B008
) -> Bytes:
    """Bytes per rank to multiply R × K by K × C. The column layout all-gathers the result, and the row layout
    all-reduces it. SUMMA sends a tile of each factor to √n − 1 ranks, and leaves the result in tiles. Source: Shoeybi
    et al. 2019; van de Geijn and Watts 1997.

    >>> matmul_sent("summa", 1000, 1000, 1000, 4)
    Bytes('2 MB')
    """
    _check(ranks)
    if layout != "summa":
        return Bytes(sent(Bytes(rows * columns * element), ranks) / (2 if layout == "column" else 1))
    side = math.isqrt(int(ranks))
    if side**2 != ranks:
        raise JobError(f"{ranks} ranks form no square grid", f"give {side**2} or {(side + 1) ** 2}")
    return Bytes((side - 1) * (rows + columns) * inner * element / ranks)
