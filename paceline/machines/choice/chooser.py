"""Choose a way from the first steps or from trial passes, and another one when the steps show a faster one."""

import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from paceline.costs.units import Seconds
from paceline.errors import ModelError, PacelineError
from paceline.machines.choice import memory_limits, prediction, real_steps, step_watch, whole_step
from paceline.machines.choice.announcer import Announcer
from paceline.machines.choice.arrangement import Arrangement
from paceline.machines.choice.kinds.base import Drawback
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.links import measure_links
from paceline.machines.choice.measurement import with_links
from paceline.machines.choice.memory_watch import MemoryWatch
from paceline.machines.choice.step_profiles import StepProfiles
from paceline.machines.choice.step_watch import StepTimes, StepWatch
from paceline.machines.choice.ways import (
    STAGES,
    Prediction,
    Profile,
    Way,
)
from paceline.machines.divided.cost import DivisionCost
from paceline.model.out_of_memory import is_out_of_memory
from paceline.model.passes.micro_batches import Workload
from paceline.protocol.findings import Precaution
from paceline.split.link_mesh import LinkMesh

logger = logging.getLogger(__name__)

MIN_HORIZON_S = 300.0
"""Moving weights must pay within this time, or within as long again as the run has trained."""

MAX_WATCHED_MODULES = 4

RESUMED = "continuing as the checkpoint did: "

NEW_CALL = "a new kind of call of the model"

NO_OWN_PASSES = "every machine must compute each whole pass, as when forward() keeps a tensor outside its output"

FAILED_CHECK = "a check has failed earlier in this run"
FAILED_CHECK_FIX = "correct the cause that the run folder's failed_checks.json names, and start a new run"

Ranking = Callable[[Profile], list[Prediction]]


class _Review(NamedTuple):
    """The figures with which the next training pass compares the ways. `only_balances` keeps the kind of way."""

    profile: Profile
    step_s: float
    cause: str
    only_balances: bool = False


class Chooser:
    """Decides on the way. Its methods are collective: all ranks have the same figures, and the leader's ranking counts.

    A model that fits starts at once: in equal turns if a library allows those, and otherwise whole on every machine
    until a warm pass has been timed. Trial passes run only if it may not fit, or if a pipeline could win.

    Args:
        fall_back: Continues on the leader alone, without a prediction. It raises its error if that lacks the memory.

    Attributes:
        announcer: Prints and logs the choices.
        on_adopted: Receives each choice when it has taken effect.
        keeps_way: Whether the first choice is the current way, as that of a checkpoint is.
        has_trained: Whether moving a trained weight means sending it.
    """

    def __init__(
        self,
        model: StepProfiles,
        arrangement: Arrangement,
        mesh: LinkMesh,
        memory: MemoryWatch,
        fall_back: Callable[[ModelError], None],
    ) -> None:
        self.announcer = Announcer(mesh)
        self.on_adopted: Callable[[Prediction], object] = lambda _: None
        self.keeps_way = self.has_trained = False
        self._model = model
        self._fall_back = fall_back
        self._arrangement = arrangement
        self._mesh = mesh
        self._watch = StepWatch()
        self._memory = memory
        self._profile: Profile | None = None
        self._review: _Review | None = None
        self._has_begun = False
        self._are_sums_late = False
        self._outline: Profile | None = None
        """It exists while every machine computes and times whole steps, in place of trial passes."""
        self._balancing_step = 0
        """The step whose times may already correct the first way's shares."""
        self._predicted_s: float | None = None
        """The prediction for the current way, or 0 if it has none, until a measurement has been reported."""
        self._steps = 0
        self._obstacles: dict[str, str] = {}
        """Those that the script has shown while the machines watched its first step."""
        self._measured: dict[object, Profile] = {}
        """By caller, the passes of the step that the machines watch before they choose."""
        self._works: dict[object, Workload] = {}
        self._costs: dict[object, DivisionCost] = {}
        """By caller, a pass of the watched step, and the cost of dividing it. They serve if there are several."""
        self._cause = ""
        """Why the current way only serves until the next step."""
        self._calls = Counter[object]()
        self._watched_step = -1
        self._measuring_s = 0.0

    @property
    def has_chosen(self) -> bool:
        return self._profile is not None

    @property
    def has_measured(self) -> bool:
        return bool(self._measured) or self.times_steps

    @property
    def _is_fresh(self) -> bool:
        """Whether the model has had no pass yet."""
        return not (self.has_trained or self.has_measured)

    @property
    def times_steps(self) -> bool:
        """Whether the choice waits for the times of passes that every machine computes whole."""
        return self._outline is not None

    @property
    def awaits_step(self) -> bool:
        """Whether every machine computes the current step whole, because the choice depends on all of its passes."""
        return self._profile is None and self._watched_step == self._steps

    @property
    def is_due(self) -> bool:
        """Whether the next training pass should call `decide`."""
        return self._mesh.size > 1 and (self._profile is None or self._review is not None or bool(self._cause))

    @property
    def is_watching(self) -> bool:
        """Whether `on_step` is still needed. A machine that is alone has nothing to change."""
        return self._mesh.size > 1 or self._predicted_s is not None

    def on_step(self, by_rank: Sequence[StepTimes]) -> None:
        """Take each rank's times of a step, and review the way if they call for that."""
        self._steps += 1
        self.announcer.steps = self._steps
        # Without trials, only the second step shows whether a pass fits beside the optimizer's state.
        if self._steps > 1 or (self._profile is not None and not self._profile.is_outline):
            self._memory.end_restarts()
        if self._profile is None or self._cause:  # The next pass chooses anyway.
            return
        way = self._arrangement.way
        self.announcer.on_step(self._profile, way, by_rank)

        if not self._review_accumulation(self._profile, by_rank):
            self._review_first_shares(self._profile, by_rank)
            if self._arrangement.way != way:  # This step's times say nothing about the new shares.
                return
        observed = self._watch.add(by_rank)
        if observed is not None:
            self._on_window(self._profile, observed)

    def _review_accumulation(self, profile: Profile, by_rank: Sequence[StepTimes]) -> bool:
        """Review a way that was chosen for one pass, if its first step has had several. Return whether it has."""
        if not profile.may_accumulate:
            return False
        profile.may_accumulate = False
        recounted = step_watch.recounted(profile, by_rank)
        if recounted.passes_per_sum <= 1:
            return False
        self._profile = recounted
        self._predicted_s = prediction.predict(recounted, self._arrangement.way).step_s
        self._plan_review(_Review(recounted, self._predicted_s, f"a step of {recounted.passes:g} passes"))
        return True

    def _review_first_shares(self, profile: Profile, by_rank: Sequence[StepTimes]) -> None:
        """Correct the first way's shares by a single step, because a whole window of long steps takes too long."""
        way = self._arrangement.way
        step_s = by_rank[0].step_s
        if self._steps != self._balancing_step or not way.shares:
            return
        if not self._predicted_s or step_watch.can_correct_balance(step_s, self._predicted_s):
            corrected = step_watch.corrected(profile, way, by_rank)
            self._plan_review(_Review(corrected, step_s, "the first step", only_balances=True))

    def _on_window(self, profile: Profile, observed: Sequence[StepTimes]) -> None:
        """Act on each rank's median times over several steps. They are the way's first ones, or have changed."""
        way = self._arrangement.way
        has_partners = self._mesh.size > 1
        cause = f"steps of {Seconds(observed[0].step_s)}"
        if has_partners:
            profile.side_calls = self._model.side_calls()
            self._arrangement.share_side_calls(prediction.side_shares(profile, way))
        if self._predicted_s is not None:
            self.announcer.on_first_result(profile, way, observed, self._predicted_s)
            self._predicted_s = None
        if self._arrangement.kind.takes_whole_passes and not any(each.undisturbed_size for each in observed):
            # These times say nothing about the machines' speeds, so the earlier profile decides.
            self.rule_out({way.kind: NO_OWN_PASSES})
            self.choose_soon(cause)
        elif has_partners:
            self._profile = self._updated(profile, observed)
            self._watch.remember(profile, way, observed)
            self._arrangement.follow_codec(prediction.predict(self._profile, way))
            self._plan_review(_Review(self._profile, observed[0].step_s, cause))

    def _updated(self, profile: Profile, observed: Sequence[StepTimes]) -> Profile:
        """Return the profile that explains these times. If they have changed, it has new measurements of the links."""
        way = self._arrangement.way
        if not self._watch.has_changed:
            return step_watch.corrected(profile, way, observed)
        # The machines may have become slower for a whole batch too.
        profile.machines = [replace(each, whole_s=0.0) for each in profile.machines]
        corrected = step_watch.corrected(profile, way, observed)
        # Measuring stops the training for a round with each machine. A late sum would share the link with the probes.
        if self._watch.may_links_differ and not self._are_sums_late:
            return with_links(corrected, measure_links(self._mesh))
        return corrected

    def on_late_sums(self) -> None:
        """Note that each machine steps its own optimizer from now on."""
        self._are_sums_late = True
        self.rule_out({STAGES: "each machine has its own optimizer state"})

    def on_codec_change(self) -> None:
        """Judge the way only by steps with the new codec. Slower ones might make a machine leave for good."""
        self._watch.drop_window()

    def postpone_review(self) -> None:
        """Leave the steps so far out of the way's review, because the way has yet to reach its speed."""
        self._watch.drop_window()

    def _plan_review(self, review: _Review) -> None:
        """Involve the next pass only if a faster way needs it for a trial, because it then waits for all machines."""
        if self._mesh.size == 1:
            return
        began_s = time.monotonic()
        found = self._improvements(review, review.profile)[:1] if self._mesh.is_leader else []
        found = self._mesh.broadcast(found, name="a review of the way", kind=list[Prediction])
        if found and found[0].way == step_watch.ALONE and self._watch.look_again(review.step_s, found[0].step_s):
            found = []
        self._review = review if found else None
        if not found or not self._arrangement.kind.takes_whole_passes:
            return
        if step_watch.is_alike(self._arrangement.way, found[0].way):  # Other shares of whole passes need no trial.
            self._profile = review.profile
            self._adopt(found[0], began_s)

    def _improvements(self, review: _Review, profile: Profile) -> list[Prediction]:
        way = self._arrangement.way
        found = step_watch.improvements(profile, way, review.step_s, self._watch.measured_s)
        return [each for each in found if not review.only_balances or step_watch.is_alike(way, each.way)]

    def begin(self, work: Workload) -> None:
        """Start to train without trial passes, if that is possible. Only the first call has an effect."""
        if self._has_begun:
            return
        self._has_begun = True
        if Precaution.ALONE in self._mesh.circumstances.precautions:
            self._fall_back(ModelError(FAILED_CHECK, FAILED_CHECK_FIX))
            return
        began_s = time.monotonic()
        arrangement = self._arrangement
        continues = self.keeps_way and arrangement.kind.takes_whole_passes
        if not (continues or arrangement.is_everywhere) or (outline := self._model.start_unmeasured(work)) is None:
            return
        way = arrangement.way if continues else real_steps.first_turns(outline)
        if way is None:
            self._outline = outline
            return
        outline.may_accumulate = False
        self._profile = outline
        self._balancing_step = 0 if continues else self._steps + 2  # The first step is cold.
        self._adopt(replace(prediction.predict(outline, way), step_s=0.0), began_s, RESUMED if continues else "")

    def decide(self, work: Workload, caller: object) -> None:
        """Choose or review the way. Raises ModelError if no way fits in the machines' memory."""
        began_s = time.monotonic()
        self.begin(work)
        if self._mesh.size == 1:  # A precaution has left the work to the leader.
            return
        self._mesh.closing_audits.run(is_last_chance=True)  # The way may end here.
        if self._outline is not None:
            self._time_steps(self._outline, work, caller, began_s)
        elif self._profile is None and (self.awaits_step or not self._measured):
            self._measure(work, caller, began_s)
        elif self._profile is None:
            self._profile = whole_step.combine(self._measured, self._calls, self._obstacles)
            self._profile.side_calls = self._model.side_calls()
            found = self._find_best(self._first_ranking, self._profile, work, caller, is_needed=True)
            self._take_first(found, began_s - self._measuring_s)
        elif self._cause:
            cause = self._cause
            self._cause = ""
            if not self._switch(self._first_ranking, work, caller, began_s, cause, is_needed=True):
                raise self._lack_of_memory(self._profile)
        elif (review := self._review) is not None:
            known = {"obstacles": self._profile.obstacles, "division": self._profile.division}
            self._review = None
            self._profile = replace(review.profile, **known)
            self._improve(review, work, caller, began_s)

    def on_pass(self, work: Workload, caller: object) -> None:
        if self._profile is not None and not self._cause:
            self._memory.on_pass(self._profile, self._arrangement.way, work, caller)

    def is_one_of_several(self, caller: object) -> bool:
        """Return whether the step trains further models, which may be worth dividing even if this one cannot be."""
        return len(self._works) > 1 and caller in self._works

    def on_division(self, cost: DivisionCost, caller: object) -> None:
        """Take a divided batch's new cost, and let the next step choose again if it has grown."""
        profile = self._profile
        assert profile is not None
        if self.is_one_of_several(caller):
            self._costs[caller] = cost
            cost = whole_step.mean_cost(self._costs, self._measured, self._calls)
        before_s = prediction.predict(profile, self._arrangement.way).step_s
        profile.division = cost
        if (step_s := prediction.predict(profile, self._arrangement.way).step_s) > before_s:
            self._plan_review(_Review(profile, step_s, "a change in how the batch is divided"))

    def rule_out(self, obstacles: dict[str, str]) -> None:
        """Keep later choices from the techniques or kinds of ways that these reasons exclude."""
        (self._obstacles if self._profile is None else self._profile.obstacles).update(obstacles)

    def exclude(self, error: ModelError, work: Workload, caller: object) -> None:
        """Leave the current way, because it fails for this call. Raises `error` if no other way fits."""
        assert self._profile is not None
        self._profile.obstacles[self._arrangement.way.kind] = error.what
        if not self._switch(prediction.candidates, work, caller, time.monotonic(), NEW_CALL, is_needed=True):
            raise error

    def choose_soon(self, cause: str) -> None:
        """Choose anew at the next step, because every machine computes the rest of this one."""
        self._cause = self._cause or cause
        self._review = None

    def leave_to_leader(self, cause: str, remedy: str) -> None:
        """Explain that there is nothing to choose."""
        self._watched_step = -1
        self._memory.end_restarts()
        self.announcer.on_no_choice(cause, remedy)

    def _time_steps(self, outline: Profile, work: Workload, caller: object, began_s: float) -> None:
        """Let every machine compute this pass, unless it begins a step and the earlier steps suffice for a choice."""
        if self._calls and not self.awaits_step:
            outline.passes = self._calls.total()
            outline.passes_per_sum = (
                outline.passes if outline.may_accumulate else min(outline.passes, outline.passes_per_sum)
            )
            outline.obstacles.update(self._obstacles)
            outline.side_calls = self._model.side_calls()
            self._calls.clear()
            self._works.clear()
            if (profile := real_steps.timed(outline, self._model.whole_passes())) is not None:
                profile.may_accumulate = False
                self._profile = profile
                self._outline = None
                self._take_first(self._find_best(self._first_ranking, profile, work, caller, is_needed=True), began_s)
                return
        self._watched_step = self._steps
        self._calls[caller] += 1
        self._works[caller] = work
        if len(self._works) > 1:  # Only trials can tell how much of a step each of several modules takes.
            self._outline = None
            for each, own in list(self._works.items()):
                if self._mesh.size > 1:
                    self._calls[each] -= 1
                    self._measure(own, each, time.monotonic())

    def _try_layers(self, outline: Profile, work: Workload) -> None:
        """Run the trial passes without which no pipeline can be cut. If they fail, only a pipeline is ruled out."""
        try:
            real_steps.add_trials(outline, self._model.measure(work, self._is_fresh))
        except ModelError as error:
            outline.obstacles[STAGES] = error.what

    def _measure(self, work: Workload, caller: object, began_s: float) -> None:
        self._calls[caller] += 1
        if caller in self._measured or len(self._measured) == MAX_WATCHED_MODULES:
            return
        try:
            profile = self._memory.on_measured(self._model.measure(work, self._is_fresh), work, caller)
        except ModelError as error:
            if self.awaits_step or is_out_of_memory(error) or not self._arrangement.is_everywhere:
                self._fall_back(error)
            else:  # A custom kernel may fail only in a trial, and real steps need none.
                self._outline = self._model.outline(work)
                self._outline.obstacles[STAGES] = error.what
                self._works[caller] = work
                self._watched_step = self._steps
            return
        if self.awaits_step or not self._choose_at_once(profile, work, caller, began_s):
            self._measured[caller] = profile
            self._works[caller] = work
            self._watched_step = self._steps
            self._measuring_s += time.monotonic() - began_s

    def _choose_at_once(self, profile: Profile, work: Workload, caller: object, began_s: float) -> bool:
        """Choose from the first pass and return True, unless the machines should watch the whole step."""
        way = self._arrangement.way
        self.keeps_way &= not self._memory.has_restarted
        if self.keeps_way and memory_limits.may_keep(profile, kept := prediction.predict(profile, way)):
            self._profile = profile
            profile.may_accumulate = False
            self._adopt(kept, began_s, RESUMED)
            return True
        can_watch = whole_step.can_watch(profile) and not self._memory.has_restarted

        def depends_on_step() -> bool:
            return can_watch and self._arrangement.is_everywhere and whole_step.depends_on_step(profile)

        if not depends_on_step():
            found = self._find_best(self._first_ranking, profile, work, caller, is_needed=True)
            is_risky = can_watch and found is not None and whole_step.cannot_be_repeated(profile, found.way)
            # A trial may have shown that one pass cannot use the machines after all.
            if found is None or not (is_risky or depends_on_step()):
                self._profile = profile
                self._take_first(found, began_s)
                return True
        self._arrangement.compute_everywhere()
        if self._mesh.is_leader:
            logger.debug("every machine computes the first step, because the choice depends on all that it does")
        return False

    def _first_ranking(self, profile: Profile) -> list[Prediction]:
        return sorted(
            prediction.candidates(profile),
            key=lambda each: prediction.preference(replace(each, step_s=self._with_moving_s(profile, each))),
        )

    def _take_first(self, found: Prediction | None, began_s: float) -> None:
        assert self._profile is not None
        if found is None:
            raise self._lack_of_memory(self._profile)
        self._balancing_step = self._steps + 1
        self._adopt(found, began_s)

    def _lack_of_memory(self, profile: Profile) -> PacelineError:
        return self._mesh.first_failure.lack_of_memory(memory_limits.memory_error(profile, self._mesh.machines))

    def _improve(self, review: _Review, work: Workload, caller: object, began_s: float) -> None:
        """Leave the current way if another is clearly faster."""
        assert self._profile is not None

        def ranking(profile: Profile) -> list[Prediction]:
            found = self._improvements(review, profile)
            current_s = review.step_s * prediction.predict(profile, self._arrangement.way).step_factor
            return [each for each in found if self._with_moving_s(profile, each) * each.step_factor < current_s]

        if not self._switch(ranking, work, caller, began_s, review.cause):
            self._arrangement.undo_trials()  # A rejected way may have moved the weights.
            if self._improvements(review, self._profile):  # Moving may pay after a longer time.
                self._watch.insist()

    def _with_moving_s(self, profile: Profile, other: Prediction) -> float:
        """Return another way's step time, with its share of the time to bring the weights there."""
        moving_s = prediction.moving_s(profile, self._arrangement.way, other.way) if self.has_trained else 0.0
        return other.step_s * (1 + moving_s / max(MIN_HORIZON_S, self._watch.trained_s))

    def _switch(
        self, ranking: Ranking, work: Workload, caller: object, began_s: float, cause: str, is_needed: bool = False
    ) -> bool:
        """Adopt the best way, and return whether there was one."""
        assert self._profile is not None
        if (found := self._find_best(ranking, self._profile, work, caller, is_needed)) is not None:
            self._adopt(found, began_s, f"choosing again after {cause}: ")
        return found is not None

    def _find_best(
        self, ranking: Ranking, profile: Profile, work: Workload, caller: object, is_needed: bool
    ) -> Prediction | None:
        """Return the best way that fits and keeps the result, or None if there is none.

        Only the best way gets its trials. What they show goes into the profile, and the ways are then ranked again.
        """
        is_division_known = False
        lowered_limits = 0
        while (best := self._agree_on_best(ranking, profile, is_needed)) is not None:
            kind = KINDS[best.way.kind]
            if profile.is_outline:
                if kind.has_stages:
                    self._try_layers(profile, work)
                    continue
            elif lowered_limits < self._mesh.size and self._memory.lowers_limits(profile, best):
                lowered_limits += 1
                continue
            if is_division_known and kind.divides_rows:  # Other shares need no second trial.
                return best
            try:
                cost = self._try(best.way, work, caller)
            except ModelError as error:
                if isinstance(error, Drawback) and self._leader_lacks_memory(profile):
                    return best
                _exclude_failed(profile, best.way, error)
                continue
            if cost is None or is_division_known or cost == profile.division:
                return best
            profile.division = cost
            is_division_known = True
        return None

    def _agree_on_best(self, ranking: Ranking, profile: Profile, is_needed: bool) -> Prediction | None:
        """Return the leader's best way that fits. If one `is_needed` to go on, a chance to fit suffices."""
        ranked = ranking(profile) if self._mesh.is_leader else []
        if profile.is_outline:
            ranked = real_steps.worth_trials(ranked)
        found = [each for each in ranked if each.load <= 1]
        if is_needed and ranked and not found:
            found = memory_limits.worth_trying(profile, ranked)
        found = self._mesh.broadcast(found[:1], name="the machines' choice", kind=list[Prediction])
        return found[0] if found else None

    def _leader_lacks_memory(self, profile: Profile) -> bool:
        load = prediction.predict(profile, Way("alone")).load
        return bool(self._mesh.broadcast(load > 1, name="the leader's memory"))

    def _try(self, way: Way, work: Workload, caller: object) -> DivisionCost | None:
        if not KINDS[way.kind].divides_rows or len(self._works) < 2:
            return self._arrangement.try_way(way, work, caller)
        for each, own in self._works.items():
            try:
                self._costs[each] = self._arrangement.try_way(way, own, each) or DivisionCost()
            except ModelError as error:
                self._costs[each] = DivisionCost(whole_share=1.0, reason=error.what)
        return whole_step.mean_cost(self._costs, self._measured, self._calls)

    def _adopt(self, chosen: Prediction, began_s: float, preface: str = "") -> None:
        assert self._profile is not None
        self.announcer.on_choice(self._profile, chosen, time.monotonic() - began_s, preface)
        self._memory.on_chosen(self._profile, chosen)
        self._arrangement.adopt(chosen, self._profile)
        self.on_adopted(chosen)
        self._arrangement.share_side_calls(prediction.side_shares(self._profile, chosen.way))
        self._profile = replace(self._profile.of_ranks(chosen.way.members), is_recomputed=chosen.way.recomputes)
        self._predicted_s = chosen.step_s
        self._review = None
        self._watch.restart()


def _exclude_failed(profile: Profile, way: Way, error: ModelError) -> None:
    """Keep a way whose trial has failed out of the next ranking. After a lack of memory, smaller passes may fit."""
    if isinstance(error, Drawback):
        profile.obstacles[way.kind] = error.what
    elif not (is_out_of_memory(error) and memory_limits.halve_rows(profile, way)):
        profile.obstacles[KINDS[way.kind].obstacle(way)] = error.what
