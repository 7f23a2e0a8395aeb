"""Communication and compression."""

import math
from collections.abc import Iterator
from typing import Literal

from paceline.costs import codecs, collectives, gossip, local_steps, transfer
from paceline.costs.codecs import Codec
from paceline.costs.collectives import Operation
from paceline.costs.units import NO_TIME, ONE, BitsPerSecond, Bytes, BytesPerSecond, Count, Number, Seconds, Share
from paceline.errors import JobError
from paceline.links.collectives import LinkCost, gossip_graphs, pick
from paceline.plan.calc.registry import Line, entry

MAX_GOSSIP_RANKS = 1000
"""Keeps the spectral gap computation under a second."""


@entry(source="Hockney 1994", leaves_out="congestion, protocol overhead, the curve of bandwidth over size")
def transfer_time(payload: Bytes, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Iterator[Line]:
    """How long a payload takes one way."""
    value = transfer.time_s(payload, link, latency)
    yield Line("time", "a + 8 S / B", f"{latency} + 8 × {payload} / {link}", value)
    if latency:
        half = transfer.half_bandwidth_size(link, latency)
        yield Line("half_bandwidth_size", "a B / 8", f"{latency} × {link} / 8", half)


@entry(source="Li et al. 2014, parameter server, for the links", leaves_out="updates on the servers; overlap")
def push_pull(
    workers: Count,
    parameters: Count,
    link: BitsPerSecond,
    servers: Count = ONE,
    bytes_gradient: Number = Number(4),  # noqa: B008
    bytes_parameter: Number = Number(4),  # noqa: B008
    latency: Seconds = NO_TIME,
    placement: Literal["dedicated", "colocated"] = "dedicated",
) -> Iterator[Line]:
    """Traffic and time of one synchronous step with parameter servers."""
    volume = transfer.push_pull_volume(workers, parameters, bytes_gradient, bytes_parameter)
    put_in = f"{workers} × {parameters} × ({bytes_gradient} + {bytes_parameter})"
    yield Line("volume", "K P (g + p)", put_in, volume)
    g = Bytes(parameters * bytes_gradient)
    p = Bytes(parameters * bytes_parameter)
    value = transfer.push_pull(workers, servers, g, p, link, latency, placement)
    if placement == "colocated":
        put_in = f"2 × {latency} + 8 × ({g} + {p}) × ({workers} − 1) / {servers} / {link}"
        yield Line("time", "2 a + 8 P (g + p) (K − 1)/S / B", put_in, value)
    else:
        put_in = f"2 × {latency} + 8 × ({g} + {p}) × max(1, {workers} / {servers}) / {link}"
        yield Line("time", "2 a + 8 P (g + p) max(1, K/S) / B", put_in, value)


@entry(
    source="Patarasuk and Yuan 2009 (ring); Thakur, Rabenseifner and Gropp 2005 (halving, summing); Sanders, Speck and "
    "Träff 2009 (tree)",
    leaves_out="congestion; without --sums, the arithmetic of the sum",
)
def all_reduce(
    payload: Bytes,
    ranks: Count,
    link: BitsPerSecond,
    latency: Seconds = NO_TIME,
    sums: BytesPerSecond | None = None,
) -> Iterator[Line | str]:
    """Time of a ring, recursive-halving and tree all-reduce, and the algorithm that paceline picks."""
    ring = collectives.ring_all_reduce(payload, ranks, link, latency)
    put_in = f"2 × ({ranks} − 1) × ({latency} + 8 × {payload} / ({ranks} × {link}))"
    yield Line("ring", "2 (n − 1) (a + 8 S/(n B))", put_in, ring)
    rounds = math.ceil(math.log2(ranks))
    halving = collectives.halving_all_reduce(payload, ranks, link, latency)
    put_in = f"2 × {rounds} × {latency} + 2 × ({ranks} − 1) / {ranks} × 8 × {payload} / {link}"
    yield Line("halving", "2 ⌈log₂ n⌉ a + 2 (n − 1)/n × 8 S/B", put_in, halving)
    tree = collectives.tree_all_reduce(payload, ranks, link, latency)
    put_in = f"2 × {rounds} × {latency} + 2 × 8 × {payload} / {link}" if ranks > 1 else "0"
    yield Line("tree", "2 ⌈log₂ n⌉ a + 2 × 8 S/B", put_in, tree)
    yield Line("sent", "2 (n − 1)/n S", f"2 × ({ranks} − 1) / {ranks} × {payload}", collectives.sent(payload, ranks))
    yield from _summing(payload, ranks, sums)
    yield f"picked: {pick([int(ranks)], payload, [LinkCost(link, latency)]).why}"


def _summing(payload: Bytes, ranks: Count, sums: BytesPerSecond | None) -> Iterator[Line]:
    if sums is not None:
        put_in = f"({ranks} − 1) / {ranks} × {payload} / {sums}"
        yield Line("summing", "(n − 1)/n S/γ", put_in, collectives.summing(payload, ranks, sums))


@entry(
    source="Mikami et al. 2018, arXiv 1811.05233; Patarasuk and Yuan 2009",
    leaves_out="congestion; without --sums, the arithmetic of the sum",
)
def hierarchical_all_reduce(
    payload: Bytes,
    per_host: Count,
    hosts: Count,
    inner: BitsPerSecond,
    outer: BitsPerSecond,
    inner_latency: Seconds = NO_TIME,
    outer_latency: Seconds = NO_TIME,
    sums: BytesPerSecond | None = None,
) -> Iterator[Line | str]:
    """Time of a hierarchical all-reduce, compared with one flat ring.

    `flat_ring` keeps the ranks of each host adjacent. In `worst_ring`, every hop crosses hosts.
    """
    both = collectives.hierarchical_all_reduce(payload, per_host, hosts, inner, outer, inner_latency, outer_latency)
    put_in = (
        f"2 × ({per_host} − 1) × ({inner_latency} + 8 × {payload} / ({per_host} × {inner}))"
        f" + 2 × ({hosts} − 1) × ({outer_latency} + 8 × {payload} / ({hosts} × {outer}))"
    )
    yield Line("hierarchical", "2 (g − 1)(a₁ + 8 S/(g B₁)) + 2 (H − 1)(a₂ + 8 S/(H B₂))", put_in, both)
    ranks = Count(per_host * hosts)
    flat = collectives.ring_over_groups(payload, ranks, outer, latency=outer_latency)
    put_in = f"2 × ({ranks} − 1) × ({outer_latency} + 8 × {payload} / ({ranks} × {outer}))"
    yield Line("flat_ring", "2 (n − 1)(a₂ + 8 S/(n B₂))", put_in, flat)
    if hosts > 1:
        worst = collectives.ring_over_groups(payload, ranks, outer, per_host, outer_latency)
        put_in = f"2 × ({ranks} − 1) × ({outer_latency} + {per_host} × 8 × {payload} / ({ranks} × {outer}))"
        yield Line("worst_ring", "2 (n − 1)(a₂ + g × 8 S/(n B₂))", put_in, worst)
    yield from _summing(payload, ranks, sums)
    links = LinkCost(outer, outer_latency), LinkCost(inner, inner_latency)
    yield f"picked: {pick([int(hosts), int(per_host)], payload, links).why}"


@entry(source="Chan et al. 2007; Thakur et al. 2005", leaves_out="congestion")
def collective(
    operation: Literal["all-gather", "reduce-scatter", "broadcast", "all-to-all"],
    payload: Bytes,
    ranks: Count,
    link: BitsPerSecond,
    latency: Seconds = NO_TIME,
) -> Iterator[Line]:
    """Time of a collective. The payload is the total size, or the size per rank for all-to-all."""
    if operation == "broadcast":
        value = collectives.broadcast(payload, ranks, link, latency)
        put_in = f"{math.ceil(math.log2(ranks))} × {latency} + 8 × {payload} / {link}" if ranks > 1 else "0"
        yield Line("time", "⌈log₂ n⌉ a + 8 S/B", put_in, value)
        return
    value = collectives.all_gather(payload, ranks, link, latency)
    put_in = f"({ranks} − 1) × ({latency} + 8 × {payload} / ({ranks} × {link}))"
    yield Line("time", "(n − 1)(a + 8 S/(n B))", put_in, value)


@entry(source="Shoeybi et al. 2019; van de Geijn and Watts 1997 (SUMMA)", leaves_out="the backward pass; headers")
def matmul(
    rows: Count,
    inner: Count,
    columns: Count,
    ranks: Count,
    element: Bytes = Bytes(4),  # noqa: B008
) -> Iterator[Line | str]:
    """Bytes that each rank sends in a distributed matrix multiplication: by column, by row and with 2-D SUMMA."""
    sizes = rows, inner, columns, ranks, element
    put_in = f"({ranks} − 1) / {ranks} × {rows} × {columns} × {element}"
    yield Line("column", "(n − 1)/n R C e", put_in, collectives.matmul_sent("column", *sizes))
    yield Line("row", "2 (n − 1)/n R C e", f"2 × {put_in}", collectives.matmul_sent("row", *sizes))
    side = math.isqrt(int(ranks))
    if side**2 == ranks:
        put_in = f"({side} − 1) / {ranks} × ({rows} + {columns}) × {inner} × {element}"
        yield Line("summa", "(√n − 1)/n (R + C) K e", put_in, collectives.matmul_sent("summa", *sizes))
    else:
        yield f"summa: {ranks} ranks form no square grid"


@entry(source="NVIDIA's nccl-tests, PERFORMANCE.md", leaves_out="latency, which is in the measured time")
def bus_bandwidth(payload: Bytes, time: Seconds, ranks: Count, operation: Operation = "all-reduce") -> Iterator[Line]:
    """Bus bandwidth of a measured collective."""
    value = collectives.bus_bandwidth(payload, time, ranks, operation)
    part = f"({ranks} − 1) / {ranks}"
    shown = {"all-reduce": ("2 (n − 1)/n", f"2 × {part}"), "broadcast": ("1", "1"), "reduce": ("1", "1")}
    factor, number = shown.get(operation, ("(n − 1)/n", part))
    yield Line("bus_bandwidth", f"S/t × {factor}", f"{payload} / {time} × {number}", value)


@entry(
    source="Stich 2019, arXiv 1805.09767",
    leaves_out="the effect on convergence",
    needs={"spread": "workers", "workers": "spread"},
)
def local_step_time(
    compute: Seconds,
    exchange: Seconds,
    every: Count,
    share: Share = Share(0.1),  # noqa: B008
    workers: Count | None = None,
    spread: Seconds | None = None,
) -> Iterator[Line]:
    """Step time and communication share of local SGD, and the sync interval that meets a target share.

    With --workers and --spread (the standard deviation of step times), it also bounds the straggler slowdown.
    """
    value = local_steps.step_time(compute, exchange, every)
    yield Line("step", "c + x/H", f"{compute} + {exchange} / {every}", value)
    part = local_steps.share_of_exchange(compute, exchange, every)
    yield Line("exchanging", "x/(H c + x)", f"{exchange} / ({every} × {compute} + {exchange})", part)
    least = local_steps.cadence(compute, exchange, share)
    put_in = f"⌈{exchange} × (1 − {share}) / ({share} × {compute})⌉"
    yield Line("cadence", "⌈x (1 − q)/(q c)⌉", put_in, least)
    if workers is not None and spread is not None:
        slowest = local_steps.waiting(workers, every, spread, compute)
        put_in = f"1 + {spread} × √(2 × ln {workers}) / ({compute} × √{every})"
        yield Line("slowest", "1 + σ √(2 ln K)/(c √H)", put_in, slowest)


@entry(
    source="Lian et al. 2017, arXiv 1705.09056; Assran et al. 2019, arXiv 1811.10792",
    leaves_out="the effect of model drift on convergence",
)
def _gossip(
    payload: Bytes,
    ranks: Count,
    link: BitsPerSecond,
    graph: Literal["ring", "exponential", "complete", "random"] = "ring",
    latency: Seconds = NO_TIME,
) -> Iterator[Line | str]:
    """Traffic, time and spectral gap of one gossip step."""
    if not 1 <= ranks <= MAX_GOSSIP_RANKS:
        raise JobError(f"{ranks} ranks", f"give 1 to {MAX_GOSSIP_RANKS}")
    found = gossip_graphs.parse(graph)
    neighbours = Count(gossip_graphs.degree(found, int(ranks)))
    yield Line("sent", "d S", f"{neighbours} × {payload}", gossip.sent(payload, neighbours))
    put_in = f"{latency} + 8 × {neighbours} × {payload} / {link}"
    yield Line("time", "a + 8 d S/B", put_in, gossip.time_s(payload, neighbours, link, latency))
    factor = gossip_graphs.contraction(found, int(ranks))
    yield Line("spectral_gap", "1 − |λ₂|", f"1 − {factor:.4g}", Share(1 - factor))
    yield gossip_graphs.describe_gap(factor).partition(": ")[2]


@entry(
    source="Seide et al. 2014; Dettmers 2016, arXiv 1511.04561; Wen et al. 2017, arXiv 1705.07878",
    leaves_out="the effect on convergence",
)
def codec(elements: Count, codec: Codec, coding: Seconds | None = None, block: Count | None = None) -> Iterator[Line]:
    """Size of a quantized float32 gradient, and the break-even bandwidth."""
    whole = codecs.dense(elements, "none")
    coded = codecs.dense(elements, codec, block)
    if block is None or codec not in codecs.BLOCKS:
        block = Count(codecs.BLOCKS.get(codec, 0))
    put_in = f"{elements} × {codecs.BITS[codec]:g} / 8" + (f" + 4 × ⌈{elements} / {block}⌉" if block else "")
    yield Line("coded", "n bits / 8" + (" + 4 ⌈n/block⌉" if block else ""), put_in, coded)
    yield from _saved(whole, coded, coding)


@entry(source="Lin et al. 2018, arXiv 1712.01887", leaves_out="the effect on convergence")
def top_k(elements: Count, share: Share, coding: Seconds | None = None) -> Iterator[Line]:
    """Size of a top-k float32 gradient with 16-bit block indices, and the break-even bandwidth."""
    whole = codecs.dense(elements, "none")
    coded = codecs.top_k(elements, share)
    yield Line("coded", "⌈n q⌉ (32 + 16) / 8", f"⌈{elements} × {share}⌉ × 6", coded)
    yield from _saved(whole, coded, coding)


@entry(source="Vogels et al. 2019, arXiv 1905.13727", leaves_out="the effect on convergence")
def low_rank(rows: Count, columns: Count, rank: Count, coding: Seconds | None = None) -> Iterator[Line]:
    """Size of a low-rank (PowerSGD) float32 gradient, and the break-even bandwidth."""
    whole = codecs.dense(Count(rows * columns), "none")
    coded = codecs.low_rank(rows, columns, rank)
    yield Line("coded", "4 r (n + m)", f"4 × {rank} × ({rows} + {columns})", coded)
    yield from _saved(whole, coded, coding)


def _saved(whole: Bytes, coded: Bytes, coding: Seconds | None) -> Iterator[Line]:
    yield Line("ratio", "S / S′", f"{whole} / {coded}", codecs.ratio(whole, coded))
    if coding is not None:
        value = codecs.break_even(whole, coded, coding)
        yield Line("break_even", "8 (S − S′) / t", f"8 × ({whole} − {coded}) / {coding}", value)
