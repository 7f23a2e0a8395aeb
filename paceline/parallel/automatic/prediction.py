"""Predict the step time and the memory of each way from a profile, with the formulas of `paceline.costs`."""

from __future__ import annotations

import functools
import heapq
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from paceline.costs import pipeline, transfer
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.parallel.automatic import peak_memory
from paceline.parallel.automatic.links import order_stages
from paceline.parallel.automatic.ways import FIRST, LAST, Layer, Machine, Prediction, Profile, SideCall, Way
from paceline.parallel.control_rounds import hops as control_hops
from paceline.parallel.divided.cost import DivisionCost
from paceline.parallel.pipeline.stage_assignment import best_cuts
from paceline.parallel.sharing.memory import MARGINS, Room
from paceline.parallel.sharing.placement import sum_by_rank
from paceline.parallel.turns.rotation import Rotation

MIN_GAIN = 0.05
"""More machines must save this share of a step, because they add ways to fail, and predictions have errors."""

EXACT_GAIN = 0.02
"""A way that rests on trials must save this share more than passes in turn, which need none."""

ALONE_S, TOGETHER_S, TASK_S = 0.005, 0.01, 0.001
"""paceline's own work in a step on one machine and on several, and in one pass of a micro-batch through a stage."""

EXCHANGE_S = 0.0005
"""paceline's own work whenever the machines meet inside a divided pass."""

SEND_S_PER_BYTE = 1.5e-9
"""The processor's time to copy, encrypt and add a byte that crosses the link in each direction."""

STEP_LATENCIES = 2
"""The one-way delays of a step outside its passes: the machines pool their checks, and the leader answers."""

MAX_MICRO_BATCHES_PER_STAGE = 4

MAX_SIDE_ROWS = 64
"""The shares of a side call with more rows are rounded to so many parts."""

BLOCKING = 0.3
"""A forward pass waits for this share of the stages' backward tasks, because a running one is not interrupted."""

CUT_CORRECTIONS = 2
"""A stage's peak is no sum over its blocks, so tight cuts are chosen again with the peaks of the previous ones."""


def candidates(profile: Profile) -> list[Prediction]:
    """Return the best way of each kind for each number of machines, in the order of preference."""
    by_speed = sorted(range(1, len(profile.machines)), key=lambda rank: profile.machines[rank].pass_s(profile.rows))
    groups = [(0, *sorted(by_speed[:count])) for count in range(1, len(profile.machines))]
    families = [_unsplit_ways(profile, (0,))]
    if "divided" not in profile.obstacles:
        families += [_unsplit_ways(profile, ranks) for ranks in groups if len(ranks) <= profile.rows]
    if "turns" not in profile.obstacles:
        families += [_turns(profile, ranks) for ranks in groups if len(ranks) <= profile.passes_per_sum]
    if "pipeline" not in profile.obstacles:
        better = {(rank,) for rank in by_speed[:1] if _is_faster(profile, rank)}
        if predict(profile, Way("alone")).load > 1:
            roomiest = max(range(len(profile.machines)), key=lambda rank: profile.machines[rank].memory_bytes)
            better |= {(roomiest,)} - {(0,)}
        # The order of the ranks stays a candidate, because the head may fit only on the last machine.
        groups += [order for ranks in groups if (order := _stage_order(profile, ranks)) != ranks]
        families += [_pipelines(profile, ranks) for ranks in (*sorted(better), *groups) if len(ranks) <= profile.blocks]
    return sorted((min((predict(profile, way) for way in ways), key=preference) for ways in families), key=preference)


def preference(prediction: Prediction) -> tuple[int, float]:
    """Order ways by whether they fit with a margin, without one or not at all, and then by time."""
    misses = sum(prediction.load > margin for margin in MARGINS)
    if misses == len(MARGINS):
        return misses, prediction.load
    return misses, prediction.step_s * (1 - {"alone": MIN_GAIN, "turns": EXACT_GAIN}.get(prediction.way.kind, 0))


def predict(profile: Profile, way: Way) -> Prediction:
    """Return a way's step time and memory."""
    passes_s, busy_s = {"pipeline": _pipelined, "turns": _in_turns}.get(way.kind, _unsplit)(profile, way)
    sums = profile.passes / profile.passes_per_sum
    machines = [profile.machines[rank] for rank in way.ranks]
    trained = trained_shares(profile, way)
    rest_s = [each.optimizer_s * share + each.other_s for each, share in zip(machines, trained, strict=True)]
    step_s = sums * passes_s + max(*rest_s, profile.machines[0].other_s) + ALONE_S
    step_s += sum(each.count * _side_call(profile, way, each).total_s for each in profile.side_calls)
    if len(way.members) > 1:
        fetched = profile.fetched_bytes * _largest_foreign_share(way.shares)
        depth = control_hops(0, len(way.members) - 1, len(way.members))
        latencies = STEP_LATENCIES * (2 * depth - 1) + bool(fetched)
        step_s += TOGETHER_S - ALONE_S + _send_s(profile, way, fetched, latencies)
    memory = peak_memory.needs(profile, way)
    return Prediction(way, step_s, [sums * each for each in busy_s], memory, peak_memory.load(profile, way, memory))


def trained_shares(profile: Profile, way: Way) -> list[float]:
    """Return the share of the trained weights that each of the way's ranks steps."""
    pairs, total = list(zip(profile.layers, _holders(profile, way), strict=True)), profile.total("trained_bytes") or 1
    return [1 - sum(each.trained_bytes for each, holders in pairs if rank not in holders) / total for rank in way.ranks]


def moving_s(profile: Profile, old: Way, new: Way) -> float:
    """Return the time to bring trained weights and their optimizer state to the machines that `new` needs them on."""
    pairs = zip(profile.layers, _holders(profile, old), _holders(profile, new), strict=True)
    moved = sum(layer.held_bytes * len(now - before) for layer, before, now in pairs if layer.trained_bytes)
    is_reordered = [each for each in old.ranks if each in new.ranks] != [
        each for each in new.ranks if each in old.ranks
    ]
    if moved and is_reordered and old.kind == new.kind and predict(profile, old).load + predict(profile, new).load > 1:
        return math.inf  # Machines that swap trained stages hold both for a moment.
    return _send_s(profile, replace(old, ranks=old.ranks + new.ranks), moved, 0)


def _is_faster(profile: Profile, rank: int) -> bool:
    own_s, leader_s = (profile.machines[each].pass_s(profile.rows) for each in (rank, 0))
    return own_s < (1 - 2 * MIN_GAIN) * leader_s


def _send_s(profile: Profile, way: Way, nbytes: float, latencies: int) -> float:
    """Return the time of a transfer over the worst link among the way's machines."""
    ends = [profile.machines[rank] for rank in way.members if rank]
    if not ends:
        return 0.0
    link, latency_s = min(each.bits_per_s for each in ends), max(each.latency_s for each in ends)
    return float(transfer.time_s(Bytes(nbytes), BitsPerSecond(link), Seconds(latency_s), Count(latencies)))


def _hop_s(profile: Profile, way: Way, stages: tuple[int, int], nbytes: float, latencies: int) -> float:
    """Return the time of a transfer between two stages of a pipeline."""
    if not profile.links:
        return _send_s(profile, way, nbytes, latencies)
    return profile.links[way.ranks[stages[0]]][way.ranks[stages[1]]].send_s(nbytes, latencies)


def _stage_order(profile: Profile, ranks: tuple[int, ...]) -> tuple[int, ...]:
    if not (profile.links and profile.blocks):
        return ranks
    row_bytes = max((layer.output_bytes for layer in profile.layers if layer.place >= 0), default=0.0)
    nbytes = row_bytes * profile.rows * profile.activation_scale
    return order_stages(ranks, profile.links, nbytes, is_ring=profile.layers[-1].place == FIRST)


def _recompute_options(profile: Profile) -> tuple[bool, ...]:
    if not profile.can_recompute or profile.blocks < 2:
        return (False,)
    return (True,) if profile.is_recomputed else (False, True)


def _backward(layer: Layer, recomputes: bool) -> float:
    return layer.backward + (layer.forward if recomputes and layer.place >= 0 else 0.0)


# Calls that train nothing ---------------------------------------------------------------------------------------------


class _SharedCall(NamedTuple):
    """How a way's members compute one side call. Without `shares`, each computes all rows."""

    shares: tuple[float, ...]
    busy_s: list[float]
    total_s: float


def side_shares(profile: Profile, way: Way) -> dict[str, tuple[float, ...]]:
    """Return by name the rows that each of the way's members computes of a frozen model's calls."""
    return {each.name: _side_call(profile, way, each).shares for each in profile.side_calls if each.is_frozen}


def side_busy_s(profile: Profile, way: Way, rank: int) -> float:
    """Return a machine's time in the side calls of a step."""
    index = way.members.index(rank)
    return sum(each.count * _side_call(profile, way, each).busy_s[index] for each in profile.side_calls)


def _side_call(profile: Profile, way: Way, call: SideCall) -> _SharedCall:
    """Dividing a call makes the machines meet, which would end the overlap of a step's passes in some ways."""
    whole_s = [call.times_s[rank] * (1 + call.is_differentiated) for rank in way.members]
    whole = _SharedCall((), whole_s, max(whole_s))
    if way.kind == "turns" and profile.is_library_loss:  # The calls are part of the passes.
        busy_s = [each * share / sum(way.shares) for each, share in zip(whole_s, way.shares, strict=True)]
        return _SharedCall((), busy_s, max(busy_s))
    can_meet = way.kind == "divided" or (way.kind == "pipeline" and profile.passes_per_sum == 1)
    if not (can_meet and call.can_divide and 1 < len(whole_s) <= call.rows):
        return whole
    if way.kind == "pipeline" and (call.is_differentiated if call.is_frozen else not call.has_blocks):
        return whole
    rows = [1] * len(whole_s)
    for _ in range(min(call.rows, MAX_SIDE_ROWS) - len(rows)):
        rows[min(range(len(rows)), key=lambda index: (rows[index] + 1) * whole_s[index])] += 1
    shares = tuple(rows) if call.is_frozen or len(way.shares) != len(rows) else way.shares
    busy_s = [each * share / sum(shares) for each, share in zip(whole_s, shares, strict=True)]
    # The output of a prepared model travels only when the script reads it, which `fetched_bytes` counts.
    cost = DivisionCost(joined_bytes=call.is_frozen * call.output_bytes * (1 + call.is_differentiated), joins=2)
    divided = _SharedCall(
        shares, busy_s, max(busy_s) + TASK_S + _exchanges_s(profile, replace(way, shares=shares), cost)
    )
    return divided if not call.is_frozen or divided.total_s < (1 - MIN_GAIN) * whole.total_s else whole


# Every machine holds the whole model ----------------------------------------------------------------------------------


def _unsplit_ways(profile: Profile, ranks: tuple[int, ...]) -> Iterator[Way]:
    can_accumulate = profile.is_loss and profile.obstacles.keys().isdisjoint(("divided", "micro-batches"))
    counts = [2**power for power in range((profile.rows // len(ranks)).bit_length())] if can_accumulate else [1]
    for recomputes in _recompute_options(profile):
        for count in counts:
            way = Way("divided" if len(ranks) > 1 else "alone", ranks, micro_batches=count, recomputes=recomputes)
            yield replace(way, shares=_shares(profile, way)) if len(ranks) > 1 else way


def _part_s(machine: Machine, cost: DivisionCost, rows: int, all_rows: int, count: int = 1) -> float:
    """Return the time of `count` passes over a machine's rows, and of the code that it runs on all rows."""
    return (1 - cost.whole_share) * count * machine.pass_s(rows / count) + cost.whole_share * machine.pass_s(all_rows)


def _exchanges_s(profile: Profile, way: Way, cost: DivisionCost) -> float:
    """Return how long the machines wait for each other inside one divided pass, if the link is otherwise free."""
    count, received = cost.joins + cost.norm_exchanges, cost.joined_bytes * _largest_foreign_share(way.shares)
    return _send_s(profile, way, received, count) + count * EXCHANGE_S + received * SEND_S_PER_BYTE


def _largest_foreign_share(shares: Sequence[float]) -> float:
    return 1 - min(shares) / sum(shares) if shares else 1.0


def _shares(profile: Profile, way: Way) -> tuple[int, ...]:
    """Give each machine one row, and each further row to the machine that has room and would finish it first."""
    machines, shares = [profile.machines[rank] for rank in way.ranks], [1] * len(way.ranks)

    @functools.cache
    def load_of(index: int, part: int) -> float:
        need = peak_memory.unsplit_bytes(profile, way, way.ranks[index], part * way.micro_batches)
        by_rows = part / machines[index].max_rows
        return max(MARGINS[0], need / machines[index].memory_bytes, by_rows * (by_rows > 1))

    def offer(index: int) -> tuple[float, float, int]:
        rows, machine = shares[index] + 1, machines[index]
        if (load := load_of(index, profile.rows)) > MARGINS[0]:
            load = load_of(index, math.ceil(rows / way.micro_batches))
        side_s = sum(each.count * each.times_s[way.ranks[index]] for each in profile.side_calls if not each.is_frozen)
        step_s = profile.passes * _part_s(machine, profile.division, rows, profile.rows) + side_s * rows / profile.rows
        return load, step_s, index

    offers = sorted(map(offer, range(len(shares))))
    for _ in range(profile.rows - len(shares)):
        shares[offers[0][-1]] += 1
        heapq.heapreplace(offers, offer(offers[0][-1]))
    return tuple(shares)


def _unsplit(profile: Profile, way: Way) -> tuple[float, list[float]]:
    """Return the time of the passes up to a sum of the gradients, and by rank its time in the model."""
    rows = peak_memory.own_rows(profile, way)
    counts = [min(way.micro_batches, each) for each in rows]
    machines, cost = [profile.machines[rank] for rank in way.ranks], profile.division_of(way)
    whole_s = [
        _part_s(each, cost, own, profile.rows, count) for each, own, count in zip(machines, rows, counts, strict=True)
    ]
    work, peers, earlier = _work(profile, way), len(way.ranks) - 1, profile.passes_per_sum - 1
    sending_s = sum(_sent_gradients(way)) * profile.total("trained_bytes") * SEND_S_PER_BYTE
    busy_s = [each * work + sending_s for each in whole_s]
    passes_s = max(busy_s)
    if peers:  # Each gradient is sent as soon as it exists, and the machines meet once before the backward pass.
        passes_s = _sent_s(profile, way, passes_s, max(whole_s) / max(counts), (cost.joins + cost.norm_exchanges) // 2)
        passes_s += profile.passes_per_sum * _exchanges_s(profile, way, cost)
        passes_s += _send_s(profile, way, 0, 1 if profile.is_loss else 2)
    passes_s += earlier * (max(whole_s) * work + _send_s(profile, way, 0, 2 if profile.is_loss else 1))
    busy_s = [last + earlier * each * work for last, each in zip(busy_s, whole_s, strict=True)]
    return passes_s, busy_s


def _work(profile: Profile, way: Way) -> float:
    """Return the time of a pass, relative to the measured one."""
    return profile.total("forward") + sum(_backward(each, way.recomputes) for each in (*profile.layers, profile.outer))


def _sent_gradients(way: Way) -> tuple[float, float]:
    """Return how many gradients a machine sends as terms during its last pass, and as sums after it."""
    size = len(way.ranks)
    return (size - 1, 0) if size <= 2 else (1 - 1 / size, 1 - 1 / size)


def _sent_s(profile: Profile, way: Way, end_s: float, pass_s: float, exchanges: int = 0) -> float:
    """Return when a machine has sent its gradients. It sends them during its last pass, which would end at `end_s`.

    Each of the `exchanges` in that backward pass waits behind the gradients that are on the link already.
    """
    backward = sum(_backward(layer, way.recomputes) for layer in profile.layers)
    ready_s = sent_s = end_s - pass_s * backward
    terms, sums = _sent_gradients(way)
    byte_s, due = terms * _send_s(profile, way, 1, 0), 0.5
    for layer in reversed(profile.layers):
        ready_s += pass_s * _backward(layer, way.recomputes)
        due += exchanges * _backward(layer, way.recomputes) / (backward or 1)
        if due >= 1:
            ready_s, due = max(ready_s, sent_s), due % 1
        sent_s = max(sent_s, ready_s) + layer.trained_bytes * byte_s
    sums_s = _send_s(profile, way, sums * profile.total("trained_bytes"), int(sums > 0))
    return sent_s + profile.outer.trained_bytes * byte_s + sums_s


def _turns(profile: Profile, ranks: tuple[int, ...]) -> Iterator[Way]:
    """Give each machine one pass, and each further one to the machine that would finish it first.

    The last one may just as well go to another machine, which leaves the slower one time to send its gradients.
    """
    passes_s, shares = [profile.machines[rank].pass_s(profile.rows) for rank in ranks], [1] * len(ranks)
    options = [tuple(shares)]
    for _ in range(round(profile.passes_per_sum) - len(ranks)):
        by_end = sorted(range(len(ranks)), key=lambda index: (shares[index] + 1) * passes_s[index])
        options = [tuple(share + (index == chosen) for index, share in enumerate(shares)) for chosen in by_end[:2]]
        shares = list(options[0])
    for recomputes in _recompute_options(profile):
        yield from (Way("turns", ranks, each, recomputes=recomputes) for each in options)


def _in_turns(profile: Profile, way: Way) -> tuple[float, list[float]]:
    """See `_unsplit`."""
    whole_s, work = [profile.machines[rank].pass_s(profile.rows) for rank in way.ranks], _work(profile, way)
    sending_s = sum(_sent_gradients(way)) * profile.total("trained_bytes") * SEND_S_PER_BYTE
    passes = [profile.passes_per_sum * share / sum(way.shares) for share in way.shares]
    busy_s = [sending_s + count * each * work for count, each in zip(passes, whole_s, strict=True)]
    rotation, free_s, script_s = Rotation(way.shares), [0.0] * len(whole_s), 0.0
    for _ in range(round(profile.passes_per_sum)):
        start_s = max(script_s, free_s[index := rotation.take(1)])
        free_s[index] = start_s + whole_s[index] * work + TASK_S
        if profile.is_serial:
            script_s = start_s + whole_s[index] * profile.total("forward") + _send_s(profile, way, 0, 1)
    ends_s = [_sent_s(profile, way, end_s + sending_s, each) for end_s, each in zip(free_s, whole_s, strict=True)]
    return max(ends_s) + _send_s(profile, way, 0, 2), busy_s


# Pipelines ------------------------------------------------------------------------------------------------------------


def _holders(profile: Profile, way: Way) -> list[set[int]]:
    if way.kind != "pipeline":
        return [set(way.ranks)] * len(profile.layers)
    return [{way.ranks[index]} for index in profile.stage_indices(way)]


def _pipelines(profile: Profile, ranks: tuple[int, ...]) -> Iterator[Way]:
    finest = 1 if "micro-batches" in profile.obstacles else profile.rows
    most = min(finest, MAX_MICRO_BATCHES_PER_STAGE * len(ranks))
    blocks = [[layer for layer in profile.layers if layer.place == block] for block in range(profile.blocks)]
    for recomputes in _recompute_options(profile):
        load = math.inf
        for count in sorted({most, finest, *(2**power for power in range(finest.bit_length()))}):
            way = Way("pipeline", ranks, micro_batches=count, recomputes=recomputes)
            yield (way := replace(way, cuts=_cuts(profile, way, blocks)) if len(ranks) > 1 else way)
            before, load = load, peak_memory.load(profile, way, peak_memory.needs(profile, way))
            if count >= most and not MARGINS[0] < load < (1 - peak_memory.MIN_SAVING) * before:
                break  # Only memory is a reason for more.


def _cuts(profile: Profile, way: Way, blocks: list[list[Layer]]) -> tuple[int, ...]:
    def cost(layers: Sequence[Layer]) -> float:
        return sum(layer.forward + _backward(layer, way.recomputes) for layer in layers)

    machines, last = [profile.machines[rank] for rank in way.ranks], len(way.ranks) - 1
    ends = [[each for each in profile.layers if each.place == {0: FIRST, last: LAST}.get(i)] for i in range(last + 1)]
    with_loss = 0 if profile.layers[-1].place == FIRST else last
    slowdowns = [each.pass_s(profile.rows / way.micro_batches) for each in machines]
    loss = cost([profile.outer]) if profile.is_loss or profile.passes_per_sum > 1 else 0.0
    fixed = [(cost(ends[i]) + loss * (i == with_loss)) * slowdown for i, slowdown in enumerate(slowdowns)]
    sizes = [[peak_memory.layer_bytes(profile, way, index, block) for block in blocks] for index in range(last + 1)]
    used = [
        peak_memory.stage_bytes(profile, way, i, ends[i] + blocks[0], i == with_loss) - sizes[i][0]
        for i in range(last + 1)
    ]
    loads: dict[tuple[int, ...], float] = {}
    for _ in range(1 + CUT_CORRECTIONS):
        rooms = [
            Room(sizes, [margin * each.memory_bytes - own for each, own in zip(machines, used, strict=True)])
            for margin in MARGINS
        ]
        if (cuts := best_cuts(list(map(cost, blocks)), last + 1, fixed, slowdowns, rooms)) in loads:
            break
        needs = peak_memory.needs(profile, replace(way, cuts=cuts))
        loads[cuts] = peak_memory.load(profile, way, needs)
        if loads[cuts] <= MARGINS[0] or sum(needs) > sum(each.memory_bytes for each in machines):
            break
        used = [-each for each in sum_by_rank(sizes, cuts, [-need for need in needs])]
    return min(loads, key=loads.__getitem__)


def _deferred(layer: Layer) -> float:
    """Return the share of a pass for which no other stage waits: the weight gradients of a fully trained layer."""
    return max(0.0, layer.backward - layer.forward) if peak_memory.is_fully_trained(layer) else 0.0


def _pipelined(profile: Profile, way: Way) -> tuple[float, list[float]]:
    """See `_unsplit`."""
    count, indices, outer = way.micro_batches, profile.stage_indices(way), profile.outer
    machines, rows = [profile.machines[rank] for rank in way.ranks], profile.rows / way.micro_batches
    stages = profile.stages(way)
    whole_s = [each.pass_s(rows) for each in machines]
    forward_s = [TASK_S + s * sum(each.forward for each in own) for s, own in zip(whole_s, stages, strict=True)]
    backward_s = [
        s * sum(_backward(each, way.recomputes) for each in own) for s, own in zip(whole_s, stages, strict=True)
    ]
    hops = [(layer, pair) for layer, pair in zip(profile.layers, pairwise(indices), strict=False) if len(set(pair)) > 1]
    sent: Counter[tuple[int, int]] = Counter()
    for layer, pair in hops:
        sent[pair] += math.ceil(layer.output_bytes * rows * profile.activation_scale)
    links_s = [_hop_s(profile, way, pair, nbytes, 0) for pair, nbytes in sent.items()]
    delay_s = sum(_hop_s(profile, way, pair, 0, 1) for _, pair in hops)

    def through(times_s: Sequence[float], links_s: Sequence[float]) -> float:
        return float(pipeline.uneven_time(Count(count), tuple(map(Seconds, (*times_s, *links_s)))))

    loss_s = (outer.forward + outer.backward) * machines[indices[-1]].pass_s(rows if profile.is_loss else profile.rows)
    busy_s = [forward + backward for forward, backward in zip(forward_s, backward_s, strict=True)]
    if profile.is_loss:
        busy_s[indices[-1]] += loss_s
        passes_s = through(busy_s, links_s) + sum(links_s)
    else:  # The loss of the whole batch lies between two separate sweeps.
        passes_s = through(forward_s, links_s) + loss_s + through(backward_s, links_s)
        busy_s[indices[-1]] += loss_s / count
    deferred_s = [s * sum(map(_deferred, own)) for s, own in zip(whole_s, stages, strict=True)]
    passes_s -= sum(deferred_s) - max(deferred_s)
    passes_s += 2 * delay_s + _send_s(profile, way, outer.trained_bytes, 2)
    # Further passes overlap, if the stages have room for their activations. A tied head makes the first stage wait.
    period_s = count * max(*busy_s, *links_s, 0.0)
    if profile.is_serial or (hops and indices[-1] == indices[0]):
        forward_loss_s = loss_s * outer.forward / (outer.forward + outer.backward or 1)
        chain_s = through(forward_s, links_s) + forward_loss_s + max(delay_s, _send_s(profile, way, 0, 2))
        blocked_s = sum(whole - deferred for whole, deferred in zip(backward_s, deferred_s, strict=True)) * BLOCKING
        period_s = max(period_s, chain_s + blocked_s * bool(hops))
    if profile.passes_per_sum > 1 and any(
        count * peak_memory.micro_batch_bytes(profile, way, index) > peak_memory.spare_bytes(machines[index], need)
        for index, need in enumerate(peak_memory.needs(profile, way))
    ):
        period_s = passes_s
    passes_s += (profile.passes_per_sum - 1) * min(period_s, passes_s)
    return passes_s, [profile.passes_per_sum * count * each for each in busy_s]
