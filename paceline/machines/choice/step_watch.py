"""Watch the steps of the chosen way, ask for a review when they change for long, and correct the profile by them."""

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from paceline.machines.choice import prediction
from paceline.machines.choice.kinds.base import MIN_GAIN
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.ways import Machine, Prediction, Profile, Way

WARM_UP_STEPS = 2
FIRST_STEPS = 3
"""After a change of the way, the first steps allocate memory and are ignored. The next ones are reviewed."""

LONG_STEP_S = 5.0
"""A first step of this length corrects the shares. It allocates memory, which misleads too much to move blocks."""

WINDOW_STEPS = 5
WINDOW_S = 10.0
MAX_WINDOW_S = 160.0
"""Later steps are compared in windows of this length. It doubles after each review that changes nothing."""

CHANGE = 1.25
"""The factor by which a step, or a machine's time in the model, must change to cause a review."""

SAME_SIZE = 1.15
"""Batches whose sizes differ by less than this factor count as the same work."""

MIN_SWITCH_GAIN = 0.08
MIN_BALANCE_GAIN = 0.04
"""Another way on several machines must save this share of a step. Another balance is predicted better."""

CLOSE_CALL = 1.25
"""A way's first steps must be slower than one machine's by this factor for the others to leave at once."""

MAX_SENDING_S_PER_BYTE = 1e-8
"""Even a slow codec takes less for a byte of gradients, so further time in sharing has another cause."""

ALONE = Way("alone")


class StepTimes(NamedTuple):
    """One machine's view of a step. `model_s`, `waited_s` and `overhead_s` are disjoint parts of `step_s`.

    Attributes:
        sums: The sums of the gradients.
        early_reads: The passes whose output the script has waited for.
        loss_s: The part of `script_s` between the start of a forward pass and the end of its backward pass.
        size: That of all the step's batches, as `size_of` gives it.
        undisturbed_s: The time of the passes that this machine has computed as one process would.
        undisturbed_size: The size of those passes.
        sharing_s: The part of `model_s` that one process would not need.
        repeating_s: The part of `model_s` in which it has repeated other machines' passes for their side effects.
        delayed_s: The time in which the script's thread was ready to run, but had no core.
        skipped_s: What one process would add to `script_s`, for the frozen calls that this machine has skipped.
    """

    step_s: float
    model_s: float
    waited_s: float
    passes: float
    fetched_bytes: float
    sums: float = 0.0
    early_reads: float = 0.0
    overhead_s: float = 0.0
    loss_s: float = 0.0
    size: float = 0.0
    undisturbed_s: float = 0.0
    undisturbed_size: float = 0.0
    sharing_s: float = 0.0
    repeating_s: float = 0.0
    delayed_s: float = 0.0
    skipped_s: float = 0.0

    @property
    def script_s(self) -> float:
        """The rest of the step, such as loading the data and the optimizer's step. Every machine repeats it."""
        return max(0.0, self.step_s - self.model_s - self.waited_s - self.overhead_s)

    @property
    def all_passes_s(self) -> float:
        """What this machine would need for all passes, judging by its undisturbed ones. It is 0 without any."""
        return self.undisturbed_s * self.size / self.undisturbed_size if self.undisturbed_size else 0.0


def medians(steps: Iterable[Sequence[StepTimes]]) -> list[StepTimes]:
    """Return each rank's median times."""
    return [StepTimes(*map(median, zip(*own, strict=True))) for own in zip(*steps, strict=True)]


class StepWatch:
    """All ranks give it the same times, so they start a review together.

    Attributes:
        measured_s: By `family`, the steps that have been measured since the speeds last changed.
    """

    def __init__(self) -> None:
        self.trained_s = 0.0
        self.measured_s: dict[Way, float] = {}
        self.restart()

    def restart(self) -> None:
        """Begin with another way."""
        self._to_skip = WARM_UP_STEPS
        self._window_s = WINDOW_S
        self._spent_s = 0.0
        self._window: list[Sequence[StepTimes]] = []
        self._reference: list[StepTimes] | None = None
        self._has_looked_again = False
        self._insists = self.has_changed = False
        """Whether the latest review has another cause than that the way is new."""
        self.may_links_differ = False
        """Whether a change in the links may be that cause."""

    def drop_window(self) -> None:
        """Forget the steps since the last review, because later ones will differ, as with another codec."""
        self._window = []
        self._spent_s = 0.0
        self._to_skip = max(self._to_skip, 1)

    def remember(self, profile: Profile, way: Way, observed: Sequence[StepTimes]) -> None:
        """Keep the step of this way, and the one that it must beat: that of the leader alone."""
        self.measured_s[family(way)] = observed[0].step_s
        if leader_s := alone_s(profile, way, observed, rank=0):
            # Passes in turn are timed beside the sum's threads, which slow them, so a small gain may be none.
            self.measured_s[ALONE] = leader_s * (1 - MIN_GAIN * KINDS[way.kind].takes_whole_passes)

    def look_again(self, step_s: float, alone_s: float) -> bool:
        """Review a few more steps before machines leave for good, if a way's first ones were only a little slow."""
        if self.has_changed or self._has_looked_again or step_s > CLOSE_CALL * alone_s:
            return False
        self._has_looked_again = True
        self._reference = None
        return True

    def insist(self) -> None:
        """Review the next window even if it shows no change."""
        self._insists = True

    def add(self, by_rank: Sequence[StepTimes]) -> list[StepTimes] | None:
        """Record a step. Return each rank's median times if a review is due."""
        if self._to_skip:
            self._to_skip -= 1
            return None
        self._window.append(by_rank)
        self._spent_s = self._spent_s + by_rank[0].step_s
        self.trained_s = self.trained_s + by_rank[0].step_s
        steps, seconds = (FIRST_STEPS, 0.0) if self._reference is None else (WINDOW_STEPS, self._window_s)
        if len(self._window) < steps or self._spent_s < seconds:
            return None
        observed = medians(self._window)
        self._window = []
        self._spent_s = 0.0
        if self._reference is not None:
            has_lost_gain = self._reference[0].step_s <= self.measured_s.get(ALONE, math.inf) < observed[0].step_s
            if not (self._insists or has_lost_gain or _has_changed(self._reference, observed)):
                return None
            self.has_changed = True
            self.may_links_differ = _has_waiting_changed(self._reference, observed)
            self.measured_s = {}
            self._window_s = min(2 * self._window_s, MAX_WINDOW_S)
        self._reference = observed
        self._insists = False
        return observed


def can_correct_balance(first_step_s: float, predicted_s: float) -> bool:
    """Return whether the first step is long, and yet near its prediction. A far longer one may have compiled code."""
    return max(LONG_STEP_S, predicted_s / 2) <= first_step_s <= 2 * predicted_s


def family(way: Way) -> Way:
    """Return a way without the figures that say how much each machine computes."""
    return replace(way, cuts=(), shares=())


def is_alike(way: Way, other: Way) -> bool:
    return family(way) == family(other)


def _has_waiting_changed(before: Sequence[StepTimes], now: Sequence[StepTimes]) -> bool:
    """The slowest machine waits only for the link, so the shortest wait shows whether that may have changed."""
    change_s = min(each.waited_s for each in now) - min(each.waited_s for each in before)
    return abs(change_s) > abs(now[0].step_s - before[0].step_s) / 4


def _has_changed(before: Sequence[StepTimes], now: Sequence[StepTimes]) -> bool:
    pairs = [(before[0].step_s, now[0].step_s), *((a.model_s, b.model_s) for a, b in zip(before, now, strict=True))]
    return any(max(pair) > CHANGE * min(pair) and max(pair) - min(pair) > 0.1 * now[0].step_s for pair in pairs)


def recounted(profile: Profile, observed: Sequence[StepTimes]) -> Profile:
    """Return the profile with the passes, sums and reads that the script was observed to make."""
    times = observed[0]
    passes = observed[0].passes or 1.0
    is_serial = profile.is_serial or (passes > 2 and sum(each.early_reads for each in observed) > 0.75 * passes)
    per_sum = max(1.0, passes / (times.sums or passes / profile.passes_per_sum))
    return replace(
        profile, passes=passes, passes_per_sum=per_sum, is_serial=is_serial, fetched_bytes=times.fetched_bytes
    )


def corrected(profile: Profile, way: Way, observed: Sequence[StepTimes]) -> Profile:
    """Return the profile under which each machine would need the times that it was observed to need."""
    profile = recounted(profile, observed)
    # Only passes in turn show this, so the figure stays while another way runs.
    others_s = sum(max(0.0, each.all_passes_s - each.undisturbed_s) for each in observed if each.repeating_s)
    if others_s:
        profile.repeated_share = min(1.0, sum(each.repeating_s for each in observed) / others_s)
    machines = list(profile.machines)
    busy_s = prediction.predict(profile, way).busy_s
    optimizer_shares = dict(zip(way.ranks, prediction.trained_shares(profile, way), strict=True))
    own_rows = KINDS[way.kind].own_rows(profile, way)
    for rank, expected_s, rows in zip(way.ranks, busy_s, own_rows, strict=True):
        machines[rank] = _with_observed_passes(profile, way, observed, rank, rows, expected_s)

    # The rest of a machine's step is its share of the optimizer's step, and then the script's own code.
    for rank, times in enumerate(observed):
        rest_s = max(0.0, times.script_s - prediction.side_busy_s(profile, way, rank) - prediction.TOGETHER_S)
        share = optimizer_shares.get(rank, 0.0)
        optimizer_s = min(machines[rank].optimizer_s, rest_s / share) if share else machines[rank].optimizer_s
        machines[rank] = replace(machines[rank], optimizer_s=optimizer_s, other_s=rest_s - share * optimizer_s)
    sending_s = min(observed[0].sharing_s, MAX_SENDING_S_PER_BYTE * profile.total("trained_bytes"))
    return replace(profile, machines=machines, sending_s=sending_s)


def _with_observed_passes(
    profile: Profile, way: Way, observed: Sequence[StepTimes], rank: int, rows: int, expected_s: float
) -> Machine:
    """Return a machine with its observed speed. It computes `rows` of each batch, and should take `expected_s`."""
    machine = profile.machines[rank]
    times = observed[rank]
    if times.all_passes_s and not profile.side_calls and not way.recomputes:  # It has timed ordinary passes.
        return machine.scaled(times.all_passes_s / profile.passes / machine.pass_s(profile.rows))
    computed_s = times.model_s - times.sharing_s  # The cost of sharing must not make the machine look slower alone.
    computes_only_some_rows = rows < profile.rows and not profile.division.whole_share
    if profile.is_outline and computes_only_some_rows and (whole_s := whole_pass_s(profile, rank, observed)):
        # Some rows may take as long as all, so their time must not scale that of the whole batch.
        return replace(machine, passes_s=[(rows, computed_s / profile.passes), (profile.rows, whole_s)])
    return machine.scaled(computed_s / expected_s) if expected_s and computed_s > 0 else machine


def whole_pass_s(profile: Profile, rank: int, observed: Sequence[StepTimes]) -> float:
    """Return a machine's earlier time for a whole pass, or 0 if that does not stand for the observed passes."""
    passes = observed[0].passes
    if not passes or not profile.size or not 1 / SAME_SIZE <= observed[0].size / passes / profile.size <= SAME_SIZE:
        return 0.0
    # Sharing a pass saves no work. If it seems to, something has disturbed the earlier pass, or it was still cold.
    shared_s = (sum(each.model_s - each.sharing_s for each in observed) + observed[0].loss_s) / passes
    excess = min(each.whole_s or math.inf for each in profile.machines) / (shared_s or 1)
    return profile.machines[rank].whole_s / max(1.0, excess) if excess <= CHANGE else 0.0


def alone_s(profile: Profile, way: Way, observed: Sequence[StepTimes], rank: int) -> float:
    """Return a machine's step without the others, from passes that it has computed whole. It is 0 without any."""
    times = observed[rank]
    if times.all_passes_s:
        return times.all_passes_s + times.script_s + times.skipped_s
    whole_s = whole_pass_s(profile, rank, observed)
    if not whole_s or profile.side_calls:
        return 0.0
    # A pipeline's stage steps only its own weights.
    stepped = dict(zip(way.ranks, prediction.trained_shares(profile, way), strict=True)).get(rank, 0.0)
    optimizer_s = (1 - stepped) * profile.machines[rank].optimizer_s
    return times.passes * whole_s + max(0.0, times.script_s - times.loss_s) + optimizer_s


def improvements(
    profile: Profile, way: Way, step_s: float, measured_s: Mapping[Way, float] | None = None
) -> list[Prediction]:
    """Return the ways that fit no worse and should be faster than the current one, which takes `step_s`.

    Time that the profile cannot explain counts against every way that uses the link. For another `family` than the
    current one, a step in `measured_s` replaces the prediction.
    """
    current = prediction.predict(profile, way)
    unexplained_s = step_s - current.step_s
    found = []
    for each in prediction.candidates(profile):
        gain = 0.0
        if len(each.way.members) > 1:
            gain = MIN_BALANCE_GAIN if is_alike(way, each.way) else MIN_SWITCH_GAIN
            # A pipeline has no gradient sum, so it is spared a sum that costs more than predicted.
            ends_sums = KINDS[each.way.kind].has_stages and not KINDS[way.kind].has_stages
            spared_s = min(profile.sending_s, max(0.0, unexplained_s)) if ends_sums else 0.0
            each.step_s = max(each.step_s + unexplained_s - spared_s, *each.busy_s)
        if measured_s and not is_alike(way, each.way):
            each.step_s = measured_s.get(family(each.way), each.step_s)
        fits_no_worse = prediction.preference(each)[0] <= prediction.preference(current)[0]
        is_faster = each.step_s * each.step_factor < (1 - gain) * step_s * current.step_factor
        if is_faster and each.way != way and fits_no_worse:
            found.append(each)
    return sorted(found, key=prediction.preference)
