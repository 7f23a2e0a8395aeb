"""Predict each machine's peak memory in a way, from the allocations that a trial pass has recorded.

A machine always holds its weights, gradients and optimizer state. The largest of these comes on top: a pass, the sum of
the gradients, and the optimizer's step. The trials that verify a way have a peak of their own.
"""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from paceline.machines.choice.ways import Layer, Machine, Peaks, Profile, Way
from paceline.machines.divided.cost import DivisionCost
from paceline.split.sharing.memory import LOSS_COPIES, MARGINS

SUM_COPIES = 2
"""While the machines sum their gradients, the messages from and to one of them take this many times their size."""

FETCH_COPIES = 2
"""A divided batch's output exists as its parts and as their concatenation, once the script has read it."""

MIN_SAVING = 0.02
"""A restart or further micro-batches are worthwhile only if they save this share of the memory."""

FULLY_TRAINED = 0.15
"""With Adam, gradients are a quarter of a trained layer's bytes. An adapter's are far less."""


def spare_bytes(machine: Machine, need: float) -> float:
    """Return the memory that a stage may spend on hiding the link."""
    return max(0.0, MARGINS[0] * machine.memory_bytes - need)


def lower_bound(profile: Profile) -> Profile:
    """Return the profile with only what is certain: weights, gradients, optimizer state and saved activations."""
    *layers, outer = (replace(each, peaks=Peaks()) for each in (*profile.layers, profile.outer))
    machines = [replace(x, overhead_bytes=0.0, step_copies=(0.0, 0.0), max_rows=math.inf) for x in profile.machines]
    return replace(profile, layers=layers, outer=outer, machines=machines, loss_input_bytes=0.0)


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


def working_bytes(layers: Sequence[Layer], way: Way, rows: float) -> float:
    """Return the temporaries of the layer that has the most, with its activations if it is being recomputed."""
    found = (
        x.peaks.working.at(rows) + (x.kept_bytes * rows + x.peaks.kept_bytes) * (way.recomputes and x.place >= 0)
        for x in layers
    )
    return max(found, default=0.0)


def loss_bytes(profile: Profile, rows: float, loop_rows: float, output_copies: int = 1) -> float:
    """Return the temporaries of the outer code, or those of a loss that the loop computes from the model's output."""
    outer = profile.outer
    given = profile.loss_input_bytes
    in_loop = (LOSS_COPIES * given + output_copies * outer.output_bytes) * loop_rows if given else 0.0
    return max(outer.peaks.working.at(rows), in_loop)


def step_bytes(machine: Machine, layers: Sequence[Layer]) -> float:
    of_largest, of_all = machine.step_copies
    return of_largest * max(x.peaks.gradient_bytes for x in layers) + of_all * sum(x.trained_bytes for x in layers)


def _borrowed_bytes(machine: Machine, layer: Layer) -> float:
    return 0.0 if machine.is_cpu and layer.peaks.is_mappable else layer.peaks.weight_bytes


def comparison_bytes(profile: Profile, machine: Machine, rows: float, own: Sequence[Layer]) -> float:
    """Return the peak of the forward passes in which one machine compares some rows with their parts."""
    held = set(map(id, own))
    inside = (x.peaks.forward.at(rows) + _borrowed_bytes(machine, x) * (id(x) not in held) for x in profile.layers)
    if not (peak := max([*inside, profile.outer.peaks.forward.at(rows)])) or profile.is_loss:
        return peak
    return max(peak + (output := profile.outer.output_bytes * rows), 3 * output)


# Every machine holds the whole model ----------------------------------------------------------------------------------


def unsplit_bytes(profile: Profile, way: Way, rank: int, rows: int, is_divided: bool, is_single: bool = False) -> float:
    """Return the peak of a machine that computes so many rows of each batch. `WayKind.peaks` explains `is_single`."""
    machine = profile.machines[rank]
    cost = profile.division if is_divided else DivisionCost()
    layers = [*profile.layers, profile.outer]
    part = math.ceil(rows / way.micro_batches)
    at_once = (1 - cost.whole_share) * part + cost.whole_share * profile.rows
    loss = loss_bytes(profile, at_once, profile.rows, FETCH_COPIES if is_divided else 1)
    largest = max(each.peaks.gradient_bytes for each in layers)
    term = largest * (way.micro_batches * profile.passes > 1)  # Autograd computes it apart, and then adds it.
    working = max(loss, working_bytes(profile.layers, way, at_once) + term)
    phases = [kept_bytes(layers, way, at_once) + working + cost.joined_bytes, step_bytes(machine, layers)]
    if is_single:  # The gradients arise while the activations go.
        phases[0] = max(phases[0] - profile.total("trained_bytes"), working_bytes(profile.layers, way, at_once))
    if largest:
        phases.append(SUM_COPIES * profile.total("trained_bytes") * (1 - 1 / len(way.ranks)))
    if is_divided or way.micro_batches > 1:  # One machine audits the whole batch, or two micro-batches.
        audited = 2 * part * (rank == 0) if way.micro_batches > 1 else profile.rows * (rank == _auditor(way))
        compared = comparison_bytes(profile, machine, min(profile.rows, max(3, audited)), layers)
        phases.append(compared - profile.total("trained_bytes"))
    feedback_bytes = profile.feedback_bytes if len(way.ranks) > 1 else 0.0
    return machine.overhead_bytes + profile.total("held_bytes") + feedback_bytes + max(phases)


def _auditor(way: Way) -> int | None:
    return way.ranks[way.shares.index(max(way.shares))] if way.shares else None
