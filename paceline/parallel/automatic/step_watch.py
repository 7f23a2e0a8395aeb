"""Watch the steps of the chosen way, ask for a review when they change for long, and correct the profile by them."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from paceline.parallel.automatic import prediction
from paceline.parallel.automatic.ways import Prediction, Profile, Way

WARM_UP_STEPS, FIRST_STEPS = 2, 3
"""After a change of the way, the first steps allocate memory and are ignored. The next ones are reviewed."""

LONG_STEP_S = 5.0
"""A first step of this length corrects the shares. It allocates memory, which misleads too much to move blocks."""

WINDOW_STEPS, WINDOW_S, MAX_WINDOW_S = 5, 10.0, 160.0
"""Later steps are compared in windows of this length. It doubles after each review that changes nothing."""

CHANGE = 1.25
"""The factor by which a step, or a machine's time in the model, must change to cause a review."""

MIN_SWITCH_GAIN, MIN_BALANCE_GAIN = 0.08, 0.04
"""Another way on several machines must save this share of a step. Another balance is predicted better."""


class StepTimes(NamedTuple):
    """One machine's view of a step. `model_s` and `waited_s` are disjoint parts of `step_s`.

    `sums` counts the sums of the gradients, and `early_reads` the passes whose output the script has waited for.
    """

    step_s: float
    model_s: float
    waited_s: float
    passes: float
    fetched_bytes: float
    sums: float = 0.0
    early_reads: float = 0.0


class StepWatch:
    """All ranks give it the same times, so they start a review together."""

    def __init__(self) -> None:
        self.trained_s = 0.0
        self.restart()

    def restart(self) -> None:
        """Begin with another way."""
        self._to_skip, self._window_s, self._spent_s = WARM_UP_STEPS, WINDOW_S, 0.0
        self._window: list[Sequence[StepTimes]] = []
        self._reference: list[StepTimes] | None = None
        self._insists = self.has_changed = False
        """Whether the latest review has another cause than that the way is new."""

    def insist(self) -> None:
        """Review the next window even if it shows no change."""
        self._insists = True

    def add(self, by_rank: Sequence[StepTimes]) -> list[StepTimes] | None:
        """Record a step. Return each rank's median times if a review is due."""
        if self._to_skip:
            self._to_skip -= 1
            return None
        self._window.append(by_rank)
        self._spent_s, self.trained_s = self._spent_s + by_rank[0].step_s, self.trained_s + by_rank[0].step_s
        steps, seconds = (FIRST_STEPS, 0.0) if self._reference is None else (WINDOW_STEPS, self._window_s)
        if len(self._window) < steps or self._spent_s < seconds:
            return None
        medians = [StepTimes(*map(median, zip(*own, strict=True))) for own in zip(*self._window, strict=True)]
        self._window, self._spent_s = [], 0.0
        if self._reference is not None:
            if not self._insists and not _has_changed(self._reference, medians):
                return None
            self.has_changed = True
            self._window_s = min(2 * self._window_s, MAX_WINDOW_S)
        self._reference, self._insists = medians, False
        return medians


def can_correct_balance(first_step_s: float, predicted_s: float) -> bool:
    """Return whether the first step is long, and yet near its prediction. A far longer one may have compiled code."""
    return max(LONG_STEP_S, predicted_s / 2) <= first_step_s <= 2 * predicted_s


def is_alike(way: Way, other: Way) -> bool:
    """Return whether two ways differ only in how much each machine computes."""
    return replace(other, cuts=way.cuts, shares=way.shares) == way


def _has_changed(before: Sequence[StepTimes], now: Sequence[StepTimes]) -> bool:
    pairs = [(before[0].step_s, now[0].step_s), *((a.model_s, b.model_s) for a, b in zip(before, now, strict=True))]
    return any(max(pair) > CHANGE * min(pair) and max(pair) - min(pair) > 0.1 * now[0].step_s for pair in pairs)


def recounted(profile: Profile, observed: Sequence[StepTimes]) -> Profile:
    """Return the profile with the passes, sums and reads that the script was observed to make."""
    times, passes = observed[0], observed[0].passes or 1.0
    is_serial = profile.is_serial or (passes > 2 and sum(each.early_reads for each in observed) > 0.75 * passes)
    per_sum = max(1.0, passes / (times.sums or passes / profile.passes_per_sum))
    return replace(
        profile, passes=passes, passes_per_sum=per_sum, is_serial=is_serial, fetched_bytes=times.fetched_bytes
    )


def corrected(profile: Profile, way: Way, observed: Sequence[StepTimes]) -> Profile:
    """Return the profile under which each machine would need the times that it was observed to need."""
    profile = recounted(profile, observed)
    machines, busy_s = list(profile.machines), prediction.predict(profile, way).busy_s
    optimizer_shares = dict(zip(way.ranks, prediction.trained_shares(profile, way), strict=True))
    for rank, expected_s in zip(way.ranks, busy_s, strict=True):
        if expected_s and observed[rank].model_s:
            machines[rank] = machines[rank].scaled(observed[rank].model_s / expected_s)
    for rank, times in enumerate(observed):
        known_s = times.model_s + times.waited_s + prediction.side_busy_s(profile, way, rank)
        rest_s = max(0.0, times.step_s - known_s - prediction.TOGETHER_S)
        share = optimizer_shares.get(rank, 0.0)
        optimizer_s = min(machines[rank].optimizer_s, rest_s / share) if share else machines[rank].optimizer_s
        machines[rank] = replace(machines[rank], optimizer_s=optimizer_s, other_s=rest_s - share * optimizer_s)
    return replace(profile, machines=machines)


def fastest_alone_s(profile: Profile, way: Way, observed: Sequence[StepTimes]) -> float | None:
    """Estimate the step of the fastest machine that fits the model alone. Return None if none does.

    Sharing the work can slow a machine's passes, which would flatter the run. So its earlier passes count if they were
    faster than the observed ones.
    """
    now, found = corrected(profile, way, observed), []
    for rank, (earlier, machine) in enumerate(zip(profile.machines, now.machines, strict=True)):
        for passes_s in earlier.passes_s, machine.passes_s:
            alone = replace(now.of_ranks([rank]), machines=[replace(machine, passes_s=passes_s)])
            found += [each.step_s for each in prediction.candidates(alone) if each.load <= 1]
    return min(found, default=None)


def improvements(profile: Profile, way: Way, step_s: float) -> list[Prediction]:
    """Return the ways that fit no worse and should be faster than the current one, which takes `step_s`.

    Time that the profile cannot explain counts against every way that uses the link.
    """
    current = prediction.predict(profile, way)
    unexplained_s, found = step_s - current.step_s, []
    for each in prediction.candidates(profile):
        if each.way.kind == "alone":
            is_faster = each.step_s < step_s
        else:
            each = replace(each, step_s=max(each.step_s + unexplained_s, max(each.busy_s)))
            is_faster = each.step_s < (1 - (MIN_BALANCE_GAIN if is_alike(way, each.way) else MIN_SWITCH_GAIN)) * step_s
        if is_faster and each.way != way and prediction.preference(each)[0] <= prediction.preference(current)[0]:
            found.append(each)
    return sorted(found, key=prediction.preference)
