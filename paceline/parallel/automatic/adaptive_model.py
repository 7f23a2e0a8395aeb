"""Pass the script's calls into a model on joined machines to the way that they have chosen, and say when to choose."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer

from paceline.errors import ModelError
from paceline.job import Job
from paceline.model import trees
from paceline.parallel.automatic import differentiation, prediction, real_steps
from paceline.parallel.automatic.arrangement import Arrangement
from paceline.parallel.automatic.chooser import NEW_CALL, Chooser
from paceline.parallel.automatic.differentiation import DIFFERENTIATES, EXCLUDED_KINDS, Recomputations
from paceline.parallel.automatic.frozen_models import FrozenModels
from paceline.parallel.automatic.kinds import KINDS
from paceline.parallel.automatic.kinds.base import Setting, WayKind
from paceline.parallel.automatic.measurement import Profiler
from paceline.parallel.automatic.memory_watch import MemoryWatch
from paceline.parallel.automatic.side_calls import RepeatedDraws, SideCalls
from paceline.parallel.automatic.step_clock import StepClock
from paceline.parallel.automatic.step_watch import StepTimes
from paceline.parallel.automatic.sum_compression import sum_shares
from paceline.parallel.automatic.ways import Profile, SideCall, Way
from paceline.parallel.divided.cost import DivisionCost
from paceline.parallel.divided.divided_batch import Draws
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.sharing.interception import then
from paceline.parallel.sharing.memory import MARGINS, MemoryPlan
from paceline.parallel.sharing.messages import INT8_SCALE
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.shared_model import Call, Scale, SharedModel, WayRunner
from paceline.parallel.turns.black_box import LibraryPass
from paceline.parallel.turns.evaluation import EvaluationInTurns
from paceline.parallel.turns.passes import PassesInTurn
from paceline.parallel.turns.rotation import size_of
from paceline.parallel.whole.scope import using_shards


class AdaptiveModel(WayRunner):
    """Passes the calls of a shared model to the active way. When it is created, every rank holds the whole model.

    Attributes:
        chooser: It is None if the job gives `shares` or `turns`.
        frozen: The models of `worker.prepare_frozen`.
        is_representative: Returns whether a training pass that starts now is one of the training loop's.
    """

    pipeline_drawback = ""
    """Why to form a pipeline only if no other way fits."""

    def __init__(self, shared: SharedModel, optimizers: Sequence[Optimizer], job: Job, memory: MemoryPlan) -> None:
        parallel = job.parallel
        mesh = shared.mesh
        assert isinstance(mesh, LinkMesh)
        self._shared = shared
        self._mesh = mesh
        self._placement = shared.placement
        self._job = job
        self._memory = memory
        self._side_calls = SideCalls(mesh, shared)
        self._repeated_draws = RepeatedDraws(mesh.device)
        self.frozen = FrozenModels(shared, self._side_calls, job.seed)
        self._profiler = Profiler(shared.placement, shared.interceptor, mesh, memory, optimizers)
        shared.route_to(self)
        self.arrangement = arrangement = Arrangement(
            Setting(shared, job, memory, self._before_shared_pass), self.frozen
        )
        self._clock = StepClock(shared, mesh)
        arrangement.on_adopted = self._clock.restart
        watch = self._memory_watch = MemoryWatch(mesh, memory)
        self.chooser = None if parallel.shares or parallel.turns else Chooser(self, arrangement, mesh, watch)
        if self.chooser is not None:
            self.chooser.announcer.places = memory.places
        self.is_representative: Callable[[], bool] = lambda: True
        self._steps = 0
        self._is_between_steps = True
        self._stated_passes = 0
        self._stored_before: set[str] | None = None
        """The result of `_stored_tensors` before a first step that no trial has preceded."""
        self._is_in_library_loss = False
        mesh.find_grad = self._find_grad
        self._recomputations = Recomputations(shared, self._on_unusual_backward)

    @property
    def way(self) -> Way:
        return self.arrangement.way

    @property
    def _runner(self) -> WayRunner:
        return self.arrangement.runner

    @property
    def _kind(self) -> WayKind[Any]:
        return self.arrangement.kind

    @property
    def evaluates_whole(self) -> bool:
        return not (self._kind.has_stages or self._kind.divides_rows)

    def continue_alone(self) -> None:
        """Leave all further work to this machine, which has all weights and has dismissed the others."""
        self.chooser = None
        self.arrangement.use_among_members(Way("alone"), has_shrunk=True)

    # Choosing ---------------------------------------------------------------------------------------------------------

    def outline(self, work: Workload) -> Profile:
        self._stored_before = self._stored_tensors()
        return self._with_loop(self._profiler.outline(work), work)

    def _stored_tensors(self) -> set[str]:
        """Name the tensors in the parameters' attributes. A trial notices only those that a real pass has not added."""
        named = self._shared.model.named_parameters()
        return {
            f"{name}.{key}" for name, each in named for key, value in vars(each).items() if isinstance(value, Tensor)
        }

    def start_unmeasured(self, work: Workload) -> Profile | None:
        """Nothing has measured the activations, so running out of memory must raise an error and allow a restart."""
        if self._memory.has_grants or not self._job.restarts_for_memory:
            return None
        devices = set(self._mesh.all_gather("the kinds of devices", self._mesh.device.type))
        if len(devices) > 1:  # A CPU beside a GPU may need a hundred times as long for a step.
            return None
        if not self._memory.fits_whole(MARGINS[0] / 2 if "cpu" in devices else MARGINS[0]):
            return None
        outline = self.outline(work)
        if real_steps.can_start(outline) and self._memory_watch.start_unmeasured(self._placement.units):
            return outline
        return None

    def whole_passes(self) -> list[list[real_steps.PassTime]]:
        return self._mesh.all_gather(
            "the times of the first steps", self._clock.whole_passes, list[real_steps.PassTime]
        )

    def measure(self, work: Workload) -> Profile:
        self._memory_watch.remove_guards()
        self._shared.interceptor.intercept_units(True)
        is_fresh = self.chooser is not None and not (self.chooser.has_trained or self.chooser.has_measured)
        return self._with_loop(self._profiler.measure(work, is_fresh), work)

    def _with_loop(self, profile: Profile, work: Workload) -> Profile:
        """Add what the job and the library say about a step."""
        profile.size = size_of(work.batch)
        can_wait = self._shared.gradients.can_wait
        profile.can_recompute &= bool(self.arrangement.recomputable) and not profile.is_outline
        profile.activation_scale = INT8_SCALE if self._job.codec == "int8" else 1.0
        profile.sum_codec = self._job.sum_codec
        profile.sum_shares = sum_shares(self._shared.model, self._job.sum_codec)
        profile.feedback_bytes = self._memory.feedback_bytes
        profile.passes = self._job.accumulate * (self._stated_passes or 1)
        profile.passes_per_sum = (self._stated_passes or 1) if can_wait else 1
        profile.may_accumulate = can_wait and not self._stated_passes and self._job.accumulate == 1
        profile.is_library_loss = self._is_in_library_loss
        profile.has_other_models = bool(self.frozen) or len(self._shared.interceptor.roots) > 1
        if trees.differentiable(work.batch):
            profile.obstacles["turns"] = "an input of the model needs its gradient"
        if self.pipeline_drawback:
            without = replace(profile, obstacles={"pipeline": self.pipeline_drawback} | profile.obstacles)
            profile = without if any(each.load <= 1 for each in prediction.candidates(without)) else profile
        return profile

    def side_calls(self) -> list[SideCall]:
        return self._side_calls.gather()

    def fall_back(self, error: ModelError) -> None:
        if not self._placement.sharers and not self._memory.fits_whole(MARGINS[-1], [0]):
            raise error
        self._leave_to_leader(error.what, error.fix)

    def _leave_to_leader(self, cause: str, remedy: str) -> None:
        assert self.chooser is not None
        self._shared.finish_gradients()
        self.chooser.leave_to_leader(cause, remedy)
        self._placement.keeps_spares = self._mesh.is_leader
        self.arrangement.arrange(Way("alone"))

    def _end_step_everywhere(self, cause: str) -> bool:
        """Let every machine compute the rest of the step whole. Return False if one lacks the room for the weights.

        No machine loses a weight, so the backward passes of a pipeline's earlier calls remain possible.
        """
        assert self.chooser is not None
        if has_room := bool(self._placement.sharers) or self._memory.fits_whole(MARGINS[-1]):
            self.arrangement.compute_everywhere()
            self.chooser.choose_soon(cause)
        return has_room

    @using_shards()
    def restore(self, way: Way | None, is_on_same_machines: bool) -> None:
        """Place the weights as a checkpoint's `way` had them, so that few of them travel when it is loaded.

        The same machines continue in that way if it used them all. Otherwise, the first training pass chooses anew.
        """
        if (chooser := self.chooser) is None or chooser.has_chosen:
            return
        chooser.has_trained = True
        blocks = len(self._placement.blocks)
        if way is None or max(way.ranks) >= self._mesh.size or max(way.cuts, default=-1) >= blocks:
            return
        if way.kind == "alone" and self._memory.fits_whole(ranks=[0]):
            self.arrangement.use(Way("pipeline"))
        elif is_on_same_machines and (KINDS[way.kind].has_stages or len(way.shares) == self._mesh.size):
            self.arrangement.use(way)
            chooser.keeps_way = len(way.members) == self._mesh.size
        self._kind.place(self._shared, self.way)

    def _before_pass(self, work: Workload, caller: object) -> None:
        """Choose if that is due, and leave a way that cannot run this kind of call."""
        chooser = self.chooser
        gradients = self._shared.gradients
        is_first = self._is_between_steps
        self._is_between_steps = False
        gradients.before_forward()
        if chooser is None:
            return
        if is_first:
            self._side_calls.on_first_pass()
        if not self._repeated_draws.is_repetition():
            self._choose_if_due(work, caller, is_first)
        chooser.on_pass(work, caller)
        with gradients.overhead():
            self._check(work, caller)
        if chooser.times_steps and caller not in self._placement.units:  # The pass must run as in one process.
            self._shared.interceptor.intercept_units(False)
        self._memory_watch.add_guards()
        self._clock.begin_pass(size_of(work.batch), is_whole=chooser.times_steps)

    def _choose_if_due(self, work: Workload, caller: object, is_first: bool) -> None:
        chooser = self.chooser
        gradients = self._shared.gradients
        if (
            chooser is not None
            and chooser.is_due
            and (is_first if chooser.has_chosen else self._steps or self.is_representative())
            and self._is_idle()
        ):
            chooser.has_trained |= self._steps > 0
            gradients.settle()
            chooser.decide(work, caller)
            gradients.before_forward()

    def _check(self, work: Workload, caller: object) -> None:
        chooser = self.chooser
        gradients = self._shared.gradients
        if chooser is None or self._mesh.size == 1 or not (chooser.has_chosen or self._kind.has_stages):
            return
        try:
            if isinstance(cost := self._runner.check(work, caller), DivisionCost):
                chooser.on_division(cost, caller)
        except ModelError as error:
            self._leave_way(error, work, caller)
            gradients.before_forward()

    def _leave_way(self, error: ModelError, work: Workload, caller: object) -> None:
        """Raise `error` only if no other way can compute the call. A divided batch can compute it whole."""
        assert self.chooser is not None
        if self._kind.divides_rows and self.chooser.is_one_of_several(caller):
            self.chooser.on_division(DivisionCost(whole_share=1.0, reason=error.what), caller)
            return
        is_idle = self._is_idle()
        if is_idle and self.chooser.has_chosen:
            self._shared.finish_gradients()
            self.chooser.exclude(error, work, caller)
        elif is_idle:
            self.fall_back(error)
        elif self._kind.has_stages:
            self.chooser.rule_out({"pipeline": error.what})
            if not (self.chooser.has_chosen and self._end_step_everywhere(NEW_CALL)):
                raise error

    def _is_idle(self) -> bool:
        """Return whether no machine has a shared pass that awaits its backward pass."""
        is_shared = self._kind.has_stages or (self.chooser is not None and self.chooser.has_chosen)
        return not is_shared or not any(self._mesh.all_gather("choosing again", bool(self._shared.open_passes)))

    # Scripts that differentiate as only one machine can ---------------------------------------------------------------

    @property
    def _is_watched(self) -> bool:
        return self.chooser is not None and self.chooser.awaits_step

    def _find_grad(self) -> Callable[..., Sequence[Tensor | None]] | None:
        """Return what carries out `torch.autograd.grad` for weights, after leaving a way that cannot."""
        if self._kind.takes_whole_passes:
            self._rule_out(DIFFERENTIATES, "divided", "pipeline")
        elif self._is_watched:
            self._rule_out(DIFFERENTIATES)
        elif self.chooser is None or self._shared.interceptor.handler is not None:
            return None
        else:
            is_held = self._on_unusual_backward(DIFFERENTIATES) if self.chooser.has_chosen else self._placement.sharers
            return self._recomputations.grad if is_held else None
        return self._shared.collector.grad

    def _on_unusual_backward(self, reason: str) -> bool:
        """Leave a way that shares passes, and return whether every machine holds all weights now."""
        self._rule_out(reason)
        return self._mesh.size == 1 or self._end_step_everywhere("an unusual backward pass")

    def _rule_out(self, reason: str, *kinds: str) -> None:
        if self.chooser is not None:
            self.chooser.rule_out(dict.fromkeys(kinds or EXCLUDED_KINDS[reason], reason))

    # Steps ------------------------------------------------------------------------------------------------------------

    def expect_passes(self, count: int, sizes: Sequence[int] = ()) -> None:
        """Take the number of passes in the library's steps, and any `sizes` of those that begin now."""
        self._stated_passes = max(self._stated_passes, count)
        if sizes:
            self.arrangement.pass_sizes = sizes
            self._runner.begin_step(sizes)

    def finish_gradients(self) -> None:
        with self._shared.gradients.overhead():
            self._shared.finish_gradients()
            self._memory_watch.after_passes()
            self._runner.end_passes()

    def take_times(self) -> StepTimes | None:
        """Return this machine's times since the previous call, if they are wanted."""
        if self.chooser is None or not self.chooser.is_watching:
            return None
        return self._clock.take()

    @using_shards()
    def after_step(self, times: Sequence[Sequence[float]]) -> None:
        """Take each machine's `take_times`, at a moment when no optimizer has accumulated gradients."""
        assert self.chooser is not None
        self._steps = self._steps + 1
        self._is_between_steps = True
        self._repeated_draws.on_step()
        self.arrangement.pass_sizes = ()
        if self._stored_before is not None:
            added = min(self._stored_tensors() - self._stored_before, default="")
            self._stored_before = None
            if name := self._mesh.broadcast(added, name="the first step's traces"):
                self._rule_out(f"forward() stores a tensor in {name}", "divided", "pipeline")
        self.chooser.on_step([StepTimes(*each) for each in times])
        if self._steps == 2 and not (self.chooser.has_chosen or self.chooser.has_measured) and self._placement.sharers:
            self._leave_to_leader("the script never calls the model", "compute the loss by calling the prepared model")

    # The script's calls -----------------------------------------------------------------------------------------------

    def forward(self, call: Call) -> Any:
        if not call.is_recomputation and not self._trains(call):
            return self._side_call(call)
        if call.is_training and call.is_in_backward:  # A hook repeats an earlier call, so the way must stay.
            self._shared.gradients.before_forward()
        elif call.is_training and not call.has_cache:
            self._before_pass(call.work, call.module)
        finish = self._watcher(call) if call.is_training else None
        result = self._runner.forward(call)
        if self.chooser is not None and self.chooser.times_steps:
            result = self._memory_watch.guarded(result, self._shared.steps() + 1)
        return result if finish is None else then(result, finish)

    def _trains(self, call: Call) -> bool:
        """A frozen one of several prepared models is often called with gradients enabled."""
        if not call.is_training or len(self._shared.interceptor.roots) == 1 or trees.differentiable(call.arguments):
            return call.is_training
        return any(each.requires_grad for each in call.module.parameters())

    def _side_call(self, call: Call) -> Any:
        """Compute a call of a prepared model that trains nothing."""
        shared = self._shared
        if self._repeated_draws.opens_step(call):
            with torch.enable_grad():
                shared.gradients.before_forward()
                self._choose_if_due(call.work, call.module, self._is_between_steps)
        finish = self._repeated_draws.watch(call)
        if call.is_training and not call.has_cache:
            shared.gradients.before_forward()
            if self._kind.has_stages:
                self._check(call.work, call.module)
        forward = self._runner.whole if isinstance(self._runner, PassesInTurn) else self._runner.forward
        share = self._kind.side_share(self.way, self._mesh.rank)
        name = f"{type(call.module).__name__} {shared.interceptor.modules.get(call.module, '')}".strip()
        return then(self._side_calls.run(name, call, forward, share, is_frozen=False), finish)

    def _watcher(self, call: Call) -> Callable[[Any], Any] | None:
        """Return what prepares a training pass's output for an unusual backward pass."""
        if self._is_watched:
            return functools.partial(differentiation.watch, on_seen=self._rule_out)
        return self._before_shared_pass(call, None) if self._kind.has_stages else None

    def _before_shared_pass(self, call: Call, draws: Draws | None) -> Callable[[Any], Any] | None:
        if self.chooser is None or not self.chooser.has_chosen or self._is_in_library_loss:
            return None
        return self._recomputations.before(call, self._kind.divides_rows, draws)

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        self._before_pass(work, caller)
        return self._runner.run_loss(work, caller, scale)

    # A library's calls ------------------------------------------------------------------------------------------------

    @property
    def _turns(self) -> PassesInTurn | None:
        """The runner of passes in turn, unless the machines use another way or need the next call for a choice."""
        is_due = self.chooser is not None and self.chooser.is_due
        return self._runner if isinstance(self._runner, PassesInTurn) and not is_due else None

    @contextlib.contextmanager
    def _in_library_loss(self) -> Iterator[None]:
        self._is_in_library_loss = True
        try:
            yield
        finally:
            self._is_in_library_loss = False

    def _begin_in_turns(self, batch: Any) -> None:
        """Start in turns before the first pass reaches the model, because only a library's own code will use it."""
        if self.chooser is not None and self.chooser.is_due and self.is_representative():
            with self._in_library_loss(), using_shards():
                self._shared.gradients.before_forward()
                self.chooser.begin(Workload(self._shared.model, batch))

    def take_pass(self, batch: Any) -> LibraryPass | None:
        """Return the pass over a batch if only one machine needs to run the library's code for it."""
        self._begin_in_turns(batch)
        if self._turns is None or (taken := self._turns.black_box.take(batch)) is None:
            return None
        self._count_library_pass(batch)
        return taken

    def library_loss(self, function: Callable[[Any], Tensor], batch: Any) -> Tensor:
        """Return `function(batch)`, which is a scalar, and which only one machine needs to call.

        Passes in turn then cover all its calls of the models, and need not know the shapes of their outputs.
        """
        if self._shared.interceptor.handler is not None:  # This machine is inside its own `LibraryPass`.
            return function(batch)
        self._begin_in_turns(batch)
        if self._turns is not None:
            self._count_library_pass(batch)
            return self._turns.loss(function, batch, "the library's loss")
        with self._in_library_loss():
            return function(batch)

    def _count_library_pass(self, batch: Any) -> None:
        self._is_between_steps = False
        self._memory_watch.add_guards()
        self._clock.begin_pass(size_of(batch))

    def share_evaluation(self) -> EvaluationInTurns | None:
        """Return what shares an evaluation by whole batches. The other ways share each of its calls."""
        return None if self._turns is None else EvaluationInTurns(self._shared, self.way.shares)
