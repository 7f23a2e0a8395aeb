"""Choose a way from the times of real steps, so that a model which fits starts to train without trial passes."""

import math
from collections.abc import Sequence
from statistics import fmean, median_low
from typing import NamedTuple

from msgspec.structs import replace

from paceline.machines.choice import prediction
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.measurement import NOISE
from paceline.machines.choice.ways import WHOLE_PASSES, Prediction, Profile, Way
from paceline.split.sharing.memory import MARGINS

MAX_SUM_S = 2.0
"""If the gradients need longer on the link, a pipeline may well win, and trials cost less than steps without one."""

MIN_PIPELINE_GAIN = 0.15
"""Before its trials, a pipeline counts as perfectly balanced, so it must promise this much more than another way."""

SURE_PASSES = 3
SURE_S = 60.0
"""A machine is left out for its speed only after so many warm passes, or after two that have taken so long."""


class PassTime(NamedTuple):
    """A forward and backward pass over a whole batch of this `size`."""

    seconds: float
    size: int


def can_start(outline: Profile) -> bool:
    """Return whether the first steps are cheap while every machine holds the whole model.

    A late sum hides a slow link, so a pipeline is then no more likely to win than on a fast one.
    """
    return (outline.may_be_late or _is_first_sum_short(outline)) and not outline.has_other_models


def _is_first_sum_short(outline: Profile) -> bool:
    # "auto" has no share, because its first sums would be exact. It thus starts as a run without a codec does.
    sent_bytes = outline.total("trained_bytes") * outline.sum_shares.get(outline.sum_codec, 1.0)
    return 8 * sent_bytes / min(each.bits_per_s for each in outline.machines) <= MAX_SUM_S


def first_turns(outline: Profile) -> Way | None:
    """Return equal turns if a library's loss is known to allow them. Otherwise the first step must show the script."""
    size = len(outline.machines)
    each, rest = divmod(round(outline.passes_per_sum), size)
    if not each or not outline.is_library_loss or WHOLE_PASSES in outline.obstacles:
        return None
    if not _is_first_sum_short(outline):  # Whole steps need no sum, and their times tell how to compress the first.
        return None
    return Way("turns", tuple(range(size)), tuple(each + (rank < rest) for rank in range(size)))


def timed(outline: Profile, by_rank: Sequence[Sequence[PassTime]]) -> Profile | None:
    """Return the outline with each machine's speed, or None if the machines should compute another step whole."""
    warm = [passes[1:] for passes in by_rank]  # A first pass compiles kernels and allocates memory.
    if not all(warm):
        return None
    usual = [median_low(passes) for passes in warm]
    fastest_s = min(each.seconds for each in usual)
    equal_s = [each.seconds for each in usual if each.seconds <= NOISE * fastest_s]
    machines = [
        replace(machine, passes_s=[(outline.rows, fmean(equal_s) if seconds in equal_s else seconds)], whole_s=seconds)
        for machine, (seconds, _) in zip(outline.machines, usual, strict=True)
    ]
    profile = replace(outline, machines=machines, size=min(usual).size)
    count = min(map(len, warm))
    if count >= SURE_PASSES or (count > 1 and count * max(usual).seconds >= SURE_S):
        return profile
    # A machine that is left out cannot come back, and it may have compiled again for its second batch's shape.
    alike = replace(profile, machines=[replace(each, passes_s=[(outline.rows, fastest_s)]) for each in machines])
    return None if _used_machines(profile) < _used_machines(alike) else profile


def _used_machines(profile: Profile) -> int:
    return len(prediction.candidates(profile)[0].way.ranks)


def worth_trials(ranked: list[Prediction]) -> list[Prediction]:
    """Leave out of an outline's ranking the pipelines that promise too little for the steps that their trials take."""
    others = [each for each in ranked if each.load <= MARGINS[0] and not KINDS[each.way.kind].has_stages]
    limit_s = min(map(_step_to_beat_s, others), default=math.inf)
    return [each for each in ranked if each.step_s < limit_s or not KINDS[each.way.kind].has_stages]


def _step_to_beat_s(other: Prediction) -> float:
    """A late sum costs further steps and changes the result, so any gain over it is worth a pipeline's trials."""
    if other.lateness is not None:
        return other.step_s * other.step_factor
    return (1 - MIN_PIPELINE_GAIN) * other.step_s


def add_trials(outline: Profile, tried: Profile) -> None:
    """Give an outline the layers and the memory that trial passes have found. It keeps the speeds of the real steps."""
    for rank, (real, machine) in enumerate(zip(outline.machines, tried.machines, strict=True)):
        outline.machines[rank] = replace(
            machine.scaled(real.pass_s(tried.rows) / machine.pass_s(tried.rows)),
            other_s=max(0.0, real.other_s - machine.optimizer_s),
            whole_s=real.whole_s,
            latency_s=real.latency_s,
            bits_per_s=real.bits_per_s,
        )
    outline.layers = tried.layers
    outline.outer = tried.outer
    outline.blocks = tried.blocks
    outline.can_recompute = tried.can_recompute
    outline.loss_input_bytes = tried.loss_input_bytes
    outline.is_random = tried.is_random
    outline.is_serial |= tried.is_serial
    outline.obstacles.update(tried.obstacles)
    outline.is_outline = False
