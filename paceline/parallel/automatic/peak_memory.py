"""Predict each machine's peak memory in a way, from the allocations that a trial pass has recorded.

A machine always holds its weights, gradients and optimizer state. The largest of these comes on top: a pass, the sum of
the gradients, and the optimizer's step. The trials that verify a way have a peak of their own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec.structs import replace

from paceline.parallel.automatic.ways import Layer, Machine, Peaks, Profile, Way
from paceline.parallel.pipeline.probe import SAMPLE_ROWS
from paceline.parallel.pipeline.weight_gradients import MEMORY_FACTOR
from paceline.parallel.sharing.memory import LOSS_COPIES, MARGINS

SUM_COPIES = 2
"""While the machines sum their gradients, the messages from and to one of them take this many times their size."""

FETCH_COPIES = 2
"""A divided batch's output exists as its parts and as their concatenation, once the script has read it."""

MIN_SAVING = 0.02
"""A restart or further micro-batches are worthwhile only if they save this share of the memory."""

FULLY_TRAINED = 0.15
"""With Adam, gradients are a quarter of a trained layer's bytes. An adapter's are far less."""


def needs(profile: Profile, way: Way) -> list[float]:
    """Return the bytes without which each of the way's ranks cannot train."""
    if way.kind != "pipeline":
        return [unsplit_bytes(profile, way, *pair) for pair in zip(way.ranks, own_rows(profile, way), strict=True)]
    last = profile.stage_indices(way)[-1]
    return [stage_bytes(profile, way, index, own, index == last) for index, own in enumerate(profile.stages(way))]


def load(profile: Profile, way: Way, needed: Sequence[float]) -> float:
    """Return the largest share of a machine's memory that is needed, or of its `max_rows` if a pass exceeds those."""
    machines = [profile.machines[rank] for rank in way.ranks]
    by_rows = max(rows / each.max_rows for rows, each in zip(pass_rows(profile, way), machines, strict=True))
    return max(by_rows * (by_rows > 1), *(need / x.memory_bytes for need, x in zip(needed, machines, strict=True)))


def peaks(profile: Profile, way: Way) -> list[float]:
    """Return the expected peak of every rank, with the trials, and with the spare memory that a pipeline spends.

    Unlike `needs`, it expects that a step's only forward pass finds the previous gradients freed.
    """
    is_single = profile.passes == 1 and (way.micro_batches == 1 or not profile.is_loss)
    found = [each.overhead_bytes + each.trial_bytes for each in profile.machines]
    for index, (rank, need) in enumerate(zip(way.ranks, needs(profile, way), strict=True)):
        if way.kind == "pipeline" and len(way.ranks) > 1:
            own, has_loss = profile.stages(way)[index], index == profile.stage_indices(way)[-1]
            spent = _spent_bytes(profile, way, index, own, spare_bytes(profile.machines[rank], need))
            need = stage_bytes(profile, way, index, own, has_loss, spent, is_single)
        elif way.kind != "pipeline":
            need = unsplit_bytes(profile, way, rank, own_rows(profile, way)[index], is_single)
        found[rank] = max(found[rank], need)
    return found


def spare_bytes(machine: Machine, need: float) -> float:
    """Return the memory that a stage may spend on hiding the link."""
    return max(0.0, MARGINS[0] * machine.memory_bytes - need)


def lower_bound(profile: Profile) -> Profile:
    """Return the profile with only what is certain: weights, gradients, optimizer state and saved activations."""
    *layers, outer = (replace(each, peaks=Peaks()) for each in (*profile.layers, profile.outer))
    machines = [replace(x, overhead_bytes=0.0, step_copies=(0.0, 0.0), max_rows=math.inf) for x in profile.machines]
    return replace(profile, layers=layers, outer=outer, machines=machines, loss_input_bytes=0.0)


def own_rows(profile: Profile, way: Way) -> list[int]:
    """Return the rows of a batch that each of the way's ranks computes."""
    if way.kind != "divided" or not way.shares:
        return [profile.rows] * len(way.ranks)
    return [round(profile.rows * share / sum(way.shares)) or 1 for share in way.shares]


def pass_rows(profile: Profile, way: Way) -> list[int]:
    """Return the rows that each of the way's ranks computes at once."""
    return [math.ceil(rows / way.micro_batches) for rows in own_rows(profile, way)]


def trial_bytes(profile: Profile, machine: Machine, rows: int, borrows: bool) -> float:
    """Return what a `TimedPass` needs beside the machine's weights. It may borrow those of other machines."""
    inside = (
        (each.kept_bytes + 2 * each.output_bytes * (each.place >= 0)) * rows
        + each.peaks.kept_bytes
        + each.peaks.working.at(rows)
        + each.trained_bytes
        + borrows * _borrowed_bytes(machine, each)
        for each in profile.layers
    )
    outer = profile.outer
    return max([*inside, outer.kept_bytes * rows + outer.peaks.working.at(rows) + outer.trained_bytes])


def is_fully_trained(layer: Layer) -> bool:
    return layer.trained_bytes > FULLY_TRAINED * layer.held_bytes


def kept_bytes(layers: Sequence[Layer], way: Way, rows: float) -> float:
    """Return what these layers keep from one forward pass until its backward pass."""
    return sum(
        min(each.kept_bytes, each.output_bytes) * rows
        if way.recomputes and each.place >= 0
        else each.kept_bytes * rows + each.peaks.kept_bytes
        for each in layers
    )


def _working_bytes(layers: Sequence[Layer], way: Way, rows: float) -> float:
    """Return the temporaries of the layer that has the most, with its activations if it is being recomputed."""
    found = (
        x.peaks.working.at(rows) + (x.kept_bytes * rows + x.peaks.kept_bytes) * (way.recomputes and x.place >= 0)
        for x in layers
    )
    return max(found, default=0.0)


def _loss_bytes(profile: Profile, rows: float, loop_rows: float, output_copies: int = 1) -> float:
    """Return the temporaries of the outer code, or those of a loss that the loop computes from the model's output."""
    outer, given = profile.outer, profile.loss_input_bytes
    in_loop = (LOSS_COPIES * given + output_copies * outer.output_bytes) * loop_rows if given else 0.0
    return max(outer.peaks.working.at(rows), in_loop)


def _step_bytes(machine: Machine, layers: Sequence[Layer]) -> float:
    of_largest, of_all = machine.step_copies
    return of_largest * max(x.peaks.gradient_bytes for x in layers) + of_all * sum(x.trained_bytes for x in layers)


def _borrowed_bytes(machine: Machine, layer: Layer) -> float:
    return 0.0 if machine.is_cpu and layer.peaks.is_mappable else layer.peaks.weight_bytes


def _comparison_bytes(profile: Profile, machine: Machine, rows: float, own: Sequence[Layer]) -> float:
    """Return the peak of the forward passes in which one machine compares some rows with their parts."""
    held = set(map(id, own))
    inside = (x.peaks.forward.at(rows) + _borrowed_bytes(machine, x) * (id(x) not in held) for x in profile.layers)
    if not (peak := max([*inside, profile.outer.peaks.forward.at(rows)])) or profile.is_loss:
        return peak
    return max(peak + (output := profile.outer.output_bytes * rows), 3 * output)


# Every machine holds the whole model ----------------------------------------------------------------------------------


def unsplit_bytes(profile: Profile, way: Way, rank: int, rows: int, is_single: bool = False) -> float:
    """Return the peak of a machine that computes so many rows of each batch. `peaks` explains `is_single`."""
    machine, cost, layers = profile.machines[rank], profile.division_of(way), [*profile.layers, profile.outer]
    is_divided, part = way.kind == "divided" and len(way.ranks) > 1, math.ceil(rows / way.micro_batches)
    at_once = (1 - cost.whole_share) * part + cost.whole_share * profile.rows
    loss = _loss_bytes(profile, at_once, profile.rows, FETCH_COPIES if is_divided else 1)
    largest = max(each.peaks.gradient_bytes for each in layers)
    term = largest * (way.micro_batches * profile.passes > 1)  # Autograd computes it apart, and then adds it.
    working = max(loss, _working_bytes(profile.layers, way, at_once) + term)
    phases = [kept_bytes(layers, way, at_once) + working + cost.joined_bytes, _step_bytes(machine, layers)]
    if is_single:  # The gradients arise while the activations go.
        phases[0] = max(phases[0] - profile.total("trained_bytes"), _working_bytes(profile.layers, way, at_once))
    if largest:
        phases.append(SUM_COPIES * profile.total("trained_bytes") * (1 - 1 / len(way.ranks)))
    if is_divided or way.micro_batches > 1:  # One machine audits the whole batch, or two micro-batches.
        audited = 2 * part * (rank == 0) if way.micro_batches > 1 else profile.rows * (rank == _auditor(way))
        compared = _comparison_bytes(profile, machine, min(profile.rows, max(3, audited)), layers)
        phases.append(compared - profile.total("trained_bytes"))
    return machine.overhead_bytes + profile.total("held_bytes") + max(phases)


def _auditor(way: Way) -> int | None:
    return way.ranks[way.shares.index(max(way.shares))] if way.shares else None


# Pipelines ------------------------------------------------------------------------------------------------------------


def _in_flight(profile: Profile, way: Way, index: int) -> int:
    """Return the micro-batches whose activations a stage holds: all under GPipe, and a few under 1F1B."""
    return min(way.micro_batches, len(way.ranks) - index) if profile.is_loss else way.micro_batches


def layer_bytes(profile: Profile, way: Way, index: int, layers: Sequence[Layer]) -> float:
    """Return what these layers hold and keep on a stage."""
    kept = kept_bytes(layers, way, profile.rows / way.micro_batches)
    return sum(each.held_bytes for each in layers) + kept * _in_flight(profile, way, index)


def stage_bytes(
    profile: Profile,
    way: Way,
    index: int,
    own: Sequence[Layer],
    has_loss: bool,
    spent: float = 0.0,
    is_single: bool = False,
) -> float:
    """Return the peak of a stage with these layers, if it has `spent` so much spare memory during its passes."""
    machine, outer, rows = profile.machines[way.ranks[index]], profile.outer, profile.rows / way.micro_batches
    loss_rows, layers = rows if profile.is_loss else profile.rows, [*own, outer]
    passes = layer_bytes(profile, way, index, own) + outer.held_bytes + has_loss * kept_bytes([outer], way, loss_rows)
    working, loss = _working_bytes(own, way, rows), has_loss * _loss_bytes(profile, loss_rows, loss_rows)
    if is_single:  # The first micro-batch's gradients arise while its activations go.
        gradients = sum(each.trained_bytes for each in layers)
        working, loss = working - min(gradients, kept_bytes(own, way, rows)), loss - gradients
    passes += spent + max(working, loss)
    step = sum(each.held_bytes for each in layers) + _step_bytes(machine, layers)
    sample = math.ceil(rows) if profile.is_loss or way.micro_batches == 1 else min(SAMPLE_ROWS, math.ceil(rows))
    probe = sum(min(each.peaks.weight_bytes, each.held_bytes) for each in layers)  # A tied head holds nothing.
    probe += _comparison_bytes(profile, machine, min(profile.rows, 2 * sample), own)
    return machine.overhead_bytes + max(passes, step, probe)


def micro_batch_bytes(profile: Profile, way: Way, index: int) -> float:
    """Return what a stage keeps for each further micro-batch."""
    own = [*profile.stages(way)[index], *[profile.outer] * (has_loss := index == profile.stage_indices(way)[-1])]
    rows = profile.rows / way.micro_batches
    return kept_bytes(own, way, rows) + has_loss * profile.outer.output_bytes * rows


def _spent_bytes(profile: Profile, way: Way, index: int, own: Sequence[Layer], spare: float) -> float:
    """Return how much of its spare memory a stage can use. `StageQueue.spend` gives a third to each purpose."""
    count, held, rows = way.micro_batches, _in_flight(profile, way, index), profile.rows / way.micro_batches
    size, unit = micro_batch_bytes(profile, way, index), 1 if profile.is_loss else count
    wanted = count * min(profile.passes_per_sum, 2 * max(1, len(way.ranks) - 1 - index) + 1) - held
    further = min(wanted, spare / 3 / (size or 1)) // unit * unit
    # A deferred term is a layer's input and the gradient of its output. Those are about as large as its activations.
    terms = sum(x.kept_bytes + x.output_bytes * (x.place < 0) for x in own if is_fully_trained(x)) * rows
    deferred = terms * count * profile.passes_per_sum - size * (held + further)
    is_packed = spare / 3 > MEMORY_FACTOR * sum(each.peaks.weight_bytes for each in own)
    packed = sum(each.peaks.packed_bytes for each in own if rows <= each.peaks.packed_rows)
    return further * size + min(spare / 3, max(0.0, deferred)) + is_packed * packed
