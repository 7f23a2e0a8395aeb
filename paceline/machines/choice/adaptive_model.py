"""Pass the script's calls of a model on joined machines to the way that they have chosen, and say when to choose.

Every machine runs the whole script. A *way* is how they share the work of its passes: in turn, as a divided batch, as
a pipeline, or not at all. The way may change unseen by the script, usually between two steps. `MachinesModel` creates
one `AdaptiveModel` on each machine, and in each step all of them get these calls:

1. `expect_passes`, if a library such as Trainer knows the step's batches.
2. For each batch, a library first tries `take_pass`, and then `library_loss`, which let one machine run its code alone.
   Any other call of the model arrives at `forward`, and `worker.backward` at `run_loss`.
3. `finish_gradients`, before the gradients are clipped or applied.
4. `take_times` before the optimizer's step. If that returns times, `after_step` follows the step.

This class only routes the calls and finds the moment for a choice. `Chooser` decides, from what `StepProfiles`
measures. `Arrangement` holds the active way and moves the weights. `Fallbacks` leaves a way that cannot compute a
call, and may do so in the middle of a step.

A choice needs a real call of the model, which the chooser may repeat in *trial* passes. So the chooser sets `is_due`,
and `_choose_if_due` hands it the next suitable call. This class reads these other flags of the chooser:

- `has_chosen`: The first choice has been made. Before it, the chooser may let every machine compute whole steps.
- `times_steps`: Every machine computes whole steps, so that the chooser can time them.
- `awaits_step`: Every machine computes the current step whole, so that the chooser sees all of its calls.
- `has_measured`: The chooser is timing whole steps, or holds trial results for a step that it has awaited.
- `is_watching`: The chooser still needs the times of each step.

This class sets two flags. `has_trained` says that moving a weight now means sending it. `keeps_way` asks the chooser to
continue in a checkpoint's way.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.job import Job
from paceline.machines.choice import differentiation
from paceline.machines.choice.arrangement import Arrangement
from paceline.machines.choice.chooser import Chooser
from paceline.machines.choice.fallbacks import Fallbacks
from paceline.machines.choice.frozen_models import FrozenModels
from paceline.machines.choice.kinds.base import Setting, WayKind
from paceline.machines.choice.kinds.table import KINDS
from paceline.machines.choice.late_steps import LateSteps
from paceline.machines.choice.measurement import Profiler
from paceline.machines.choice.memory_watch import MemoryWatch
from paceline.machines.choice.side_calls import RepeatedDraws, SideCalls
from paceline.machines.choice.step_clock import StepClock
from paceline.machines.choice.step_profiles import StepProfiles
from paceline.machines.choice.step_watch import StepTimes
from paceline.machines.choice.ways import DIVIDED_ROWS, STAGES, Way
from paceline.machines.divided.divided_batch import Draws
from paceline.machines.turns.black_box import LibraryPass
from paceline.machines.turns.call_sites import LEARNING_STEPS
from paceline.machines.turns.evaluation import EvaluationInTurns
from paceline.machines.turns.passes import PassesInTurn
from paceline.machines.turns.rotation import size_of
from paceline.model import trees
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.resumable import then
from paceline.split.sharing.shared_model import Call, Scale, SharedModel, WayRunner
from paceline.split.whole.scope import using_shards

LIBRARY_LOSS = "the library's loss"
"""Identifies the calls of `library_loss`, as a module identifies its own."""


class AdaptiveModel(WayRunner):
    """Passes the calls of a shared model to the active way. All ranks make each call together.

    When it is created, every rank must hold the whole model. In its methods, `work` is a call with a detached copy of
    its inputs, which a trial can repeat. `caller` identifies the called module or loss function.

    `shared` is what all ways work on: the model, the `mesh` that connects the machines, the `placement` of the weights
    on them, and the sum of their `gradients`. `gradients.before_forward()` lists the parameters for that sum. It must
    precede each pass, and may be repeated. Time inside `gradients.overhead()` counts as paceline's own. Outside
    `using_shards()`, the modules show stand-ins for their weights.

    Attributes:
        arrangement: Holds the active way.
        chooser: Decides on the way. It is None if the job gives `shares` or `turns`, and after `continue_alone`.
        frozen: The frozen models that are no part of the prepared one.
        profiles: Measures the model for the chooser.
        is_representative: Returns whether a training pass that starts now is one of the training loop's. The first
            choice should not rest on another one, such as a test of the model before the loop. The worker sets it.
    """

    def __init__(
        self, shared: SharedModel, optimizers: Sequence[Optimizer], job: Job, memory: MemoryPlan, late: LateSteps
    ) -> None:
        mesh = shared.mesh
        assert isinstance(mesh, LinkMesh)
        self.is_representative: Callable[[], bool] = lambda: True
        self._shared = shared
        self._mesh = mesh
        self._placement = shared.placement
        self._memory = memory
        self._late = late
        self._steps = 0
        self._steps_beside_frozen = 0
        self._is_between_steps = True
        """Whether no training pass has begun since the last step."""
        self._side_calls = SideCalls(shared)
        """Times the calls that train nothing, such as an evaluation's or a teacher's."""
        self._repeated_draws = RepeatedDraws(mesh.device)
        """Notices a *cached loss*, which calls the model without gradients, and then again with the same dropout."""
        self.frozen = FrozenModels(shared, self._side_calls, job.seed)
        profiler = Profiler(shared, memory, optimizers)
        shared.route_to(self)  # From now on, the script's calls arrive at `forward` and `run_loss`.
        setting = Setting(shared=shared, job=job, memory=memory, on_body=self._before_shared_pass)
        self.arrangement = Arrangement(setting, self.frozen, late)
        self._clock = StepClock(shared)
        self.arrangement.on_adopted = self._clock.restart
        self._memory_watch = MemoryWatch(mesh, memory)
        """Notices if a real pass runs out of memory. `add_guards` installs its hooks on the model."""
        self.profiles = StepProfiles(
            setting=setting,
            profiler=profiler,
            arrangement=self.arrangement,
            memory_watch=self._memory_watch,
            clock=self._clock,
            side_calls=self._side_calls,
        )
        self.chooser: Chooser | None = None
        self._fallbacks = Fallbacks(shared, self.arrangement, memory, get_chooser=lambda: self.chooser)
        mesh.find_grad = self._fallbacks.find_grad  # It serves the script's calls of `torch.autograd.grad`.
        is_way_given = job.parallel.shares or job.parallel.turns
        if not is_way_given:
            self.chooser = Chooser(
                model=self.profiles,
                arrangement=self.arrangement,
                mesh=mesh,
                memory=self._memory_watch,
                fall_back=self._fallbacks.leave_to_leader_or_raise,
            )
            self.chooser.announcer.places = memory.places

    @property
    def way(self) -> Way:
        return self.arrangement.way

    @property
    def _runner(self) -> WayRunner:
        """What computes the calls in the active way."""
        return self.arrangement.runner

    @property
    def _kind(self) -> WayKind[Any]:
        """The active way's type. A pipeline `has_stages`, and a divided batch `divides_rows`."""
        return self.arrangement.kind

    @property
    def evaluates_whole(self) -> bool:
        """Whether every machine computes all of a call that trains nothing."""
        return not (self._kind.has_stages or self._kind.divides_rows)

    # A library's calls ------------------------------------------------------------------------------------------------

    def expect_passes(self, count: int, sizes: Sequence[int] = ()) -> None:
        """Take the number of passes in the library's steps, and their `sizes` if a step begins now."""
        # An epoch's last step may be shorter than the usual one, for which the way is chosen.
        self.profiles.stated_passes = max(self.profiles.stated_passes, count)
        if sizes:
            self.arrangement.pass_sizes = sizes  # A way that is chosen later in this step needs them too.
            self._runner.begin_step(sizes)

    def take_pass(self, batch: Any) -> LibraryPass | None:
        """Return the pass over a batch if only one machine needs to run the library's code for it, or else None."""
        self._try_to_begin_in_turns(batch)
        turns = self._turns
        if turns is None:
            return None
        self._late.before_pass()
        taken = turns.black_box.take(batch)
        if taken is not None:
            self._count_library_pass(batch)
        return taken

    def library_loss(self, function: Callable[[Any], Tensor], batch: Any) -> Tensor:
        """Return `function(batch)`, which is a scalar, and which only one machine needs to call.

        Passes in turn then cover all its calls of the models, and need not know the shapes of their outputs.
        """
        is_in_own_pass = self._shared.interceptor.handler is not None  # `take_pass` has given this machine the batch.
        if is_in_own_pass:
            return function(batch)
        self._try_to_begin_in_turns(batch)
        turns = self._turns
        if turns is None:  # Every machine calls the function, and its calls of the model arrive at `forward`.
            with self._in_library_loss():
                return function(batch)
        self._late.before_pass()
        self._count_library_pass(batch)
        with self._mesh.sharing_exceptions("a forward pass"):
            self._shared.pass_check.before_pass(lambda: Workload(function, batch), LIBRARY_LOSS)
        return turns.loss(function, batch, LIBRARY_LOSS)

    def share_evaluation(self) -> EvaluationInTurns | None:
        """Return what shares an evaluation by whole batches, or None in the ways that share each of its calls."""
        return None if self._turns is None else EvaluationInTurns(self._shared, self.way.shares)

    @property
    def _turns(self) -> PassesInTurn | None:
        """The runner of passes in turn, or None if the machines use another way.

        It is also None while a choice is due, because the chooser needs a call that reaches `forward` on all machines.
        """
        if self.chooser is not None and self.chooser.is_due:
            return None
        return self._runner if isinstance(self._runner, PassesInTurn) else None

    def _try_to_begin_in_turns(self, batch: Any) -> None:
        """Let the chooser start in turns without a trial, so that even the first batch may be left to one machine.

        A library's own loss is known to allow turns, so they need no trial. This method runs for each offered batch,
        but `Chooser.begin` acts only the first time that it is called.
        """
        if self.chooser is not None and self.chooser.is_due and self.is_representative():
            with self._in_library_loss(), using_shards():
                self._shared.gradients.before_forward()
                self.chooser.begin(Workload(self._shared.model, batch))

    @contextlib.contextmanager
    def _in_library_loss(self) -> Iterator[None]:
        """Mark the calls in this block as a library's own, for the profiles and for `_before_shared_pass`."""
        self.profiles.is_in_library_loss = True
        try:
            yield
        finally:
            self.profiles.is_in_library_loss = False

    def _count_library_pass(self, batch: Any) -> None:
        """Do the bookkeeping of `_before_pass` for a pass that will not reach `forward`."""
        self._is_between_steps = False
        self._memory_watch.add_guards()
        self._clock.begin_pass(size_of(batch))

    # The script's calls -----------------------------------------------------------------------------------------------

    def forward(self, call: Call) -> Any:
        """Return the output of the script's call, or a `Resumable`, which is a call that the interceptor then makes."""
        if call.is_recomputation:  # An activation checkpoint repeats a part of a pass that has begun earlier.
            return self._run_in_way(call)
        if not self._trains(call):
            self._late.before_call(call, trains=False)
            return self._side_call(call)
        if call.is_in_backward:  # A hook repeats an earlier call, so the way must stay.
            self._shared.gradients.before_forward()
        elif not call.has_cache:  # A call with a key-value cache is neither divided nor taken in turn.
            self._before_pass(call.work, call.module)
        self._late.before_call(call, trains=True)
        watch_output = self._output_watcher(call)
        result = self._run_in_way(call)
        # `then` applies the function to the output, at once or when the `Resumable` has been run.
        return result if watch_output is None else then(result, watch_output)

    def _run_in_way(self, call: Call) -> Any:
        result = self._runner.forward(call)
        if self.chooser is not None and self.chooser.times_steps:  # No trial has shown that this pass fits in memory.
            return self._memory_watch.guarded(result, step=self._shared.steps() + 1)
        return result

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        self._before_pass(work, caller)
        self._late.before_pass()
        return self._runner.run_loss(work, caller, scale)

    def _trains(self, call: Call) -> bool:
        """Return whether a call is a training pass."""
        if not call.is_training:  # Gradients are disabled.
            return False
        is_only_model = len(self._shared.interceptor.roots) == 1
        if is_only_model or trees.differentiable(call.arguments):
            return True
        # A frozen one of several prepared models, such as a teacher, is often called with gradients enabled.
        return any(each.requires_grad for each in call.module.parameters())

    def _before_pass(self, work: Workload, caller: object) -> None:
        """Begin a training pass: choose if that is due, and leave a way that cannot run this kind of call."""
        chooser = self.chooser
        gradients = self._shared.gradients
        is_first_of_step = self._is_between_steps
        self._is_between_steps = False
        gradients.before_forward()
        if chooser is None:
            return
        if is_first_of_step:
            self._side_calls.on_first_pass()
        # A cached loss's second call needs the dropout masks of its first, and another way would draw other ones.
        if not self._repeated_draws.is_repetition():
            self._choose_if_due(work, caller, is_first_of_step)
        chooser.on_pass(work, caller)
        with gradients.overhead():
            self._fallbacks.check_call(work, caller)
        # A *unit* is a module that a pipeline runs on one rank, such as a block or an embedding. A timed pass must run
        # as in one process, so the interception of units is turned off. It is left on if the script has called a unit
        # directly, because such a call reaches this class only through that interception. `StepProfiles` turns it on
        # again for a trial, and `Arrangement` does so for a way that needs it.
        if chooser.times_steps and caller not in self._placement.units:
            self._shared.interceptor.intercept_units(False)
        self._memory_watch.add_guards()
        self._clock.begin_pass(size_of(work.batch), is_whole=chooser.times_steps)

    def _choose_if_due(self, work: Workload, caller: object, is_first_of_step: bool) -> None:
        """Let the chooser decide with this call, if it has asked for one and the way may change now."""
        chooser = self.chooser
        if chooser is None or not chooser.is_due:
            return
        if chooser.has_chosen and not is_first_of_step:  # A way is reviewed only between two steps.
            return
        may_be_before_loop = not chooser.has_chosen and self._steps == 0
        if may_be_before_loop and not self.is_representative():
            return
        if not self._fallbacks.is_idle():  # A shared pass still awaits its backward pass.
            return
        if self._steps > 0:
            chooser.has_trained = True  # From now on, moving a weight means sending it, which a choice must count.
        gradients = self._shared.gradients
        gradients.settle()  # The earlier passes' gradients are summed while the weights are still in place.
        chooser.decide(work, caller)
        gradients.before_forward()  # The choice may have moved the weights.

    def _side_call(self, call: Call) -> Any:
        """Compute a call of a prepared model that trains nothing, such as an evaluation's or a teacher's."""
        shared = self._shared
        # A cached loss repeats its calls later with gradients, so the way must be chosen before the first of them.
        if self._repeated_draws.opens_step(call):
            with torch.enable_grad():
                shared.gradients.before_forward()
                self._choose_if_due(call.work, call.module, self._is_between_steps)
        note_draws = self._repeated_draws.watch(call)
        # `is_training` says only that gradients are enabled. Here, the called model then has no trainable parameters.
        if call.is_training and not call.has_cache:
            shared.gradients.before_forward()
            if self._kind.has_stages:
                self._fallbacks.check_call(call.work, call.module)
        forward = self._runner.side_call if isinstance(self._runner, PassesInTurn) else self._runner.forward
        own_share = self._kind.side_share(self.way, self._mesh.rank)  # It scales this machine's time to a whole call's.
        path = shared.interceptor.modules.get(call.module, "")
        name = f"{type(call.module).__name__} {path}".strip()
        # `is_frozen` marks only the models whose calls `FrozenModels` handles.
        result = self._side_calls.run(name, call, forward, share=own_share, is_frozen=False)
        return then(result, note_draws)

    # Unusual backward passes ------------------------------------------------------------------------------------------

    def _output_watcher(self, call: Call) -> Callable[[Any], Any] | None:
        """Return a function that a training pass's output must go through, or None if it needs none.

        A shared pass supports a plain `backward()`. If the script calls `torch.autograd.grad`, for example, every
        machine must compute the pass again by itself. The function hooks the output, so that this is noticed.
        """
        if self.chooser is not None and self.chooser.awaits_step:
            # Every machine computes this step whole, so any backward pass works. The chooser only has to learn of it.
            return functools.partial(differentiation.watch, on_seen=self._fallbacks.rule_out)
        if self._kind.has_stages:
            return self._before_shared_pass(call, draws=None)
        # A divided batch calls `_before_shared_pass` itself, through `on_body`, before each *body*. That is a part of
        # the model that treats each row alone, so that the machines can divide its rows. Passes in turn need no hook
        # from here, because `turns/replay.py` computes them again for `torch.autograd.grad`.
        return None

    def _before_shared_pass(self, call: Call, draws: Draws | None) -> Callable[[Any], Any] | None:
        """Note what every machine needs to repeat a shared pass. Return the function that must get its output.

        `draws` reproduces the random numbers of a divided batch.
        """
        if self.chooser is None or not self.chooser.has_chosen:
            return None
        if self.profiles.is_in_library_loss:  # A library differentiates its own loss in the usual way.
            return None
        can_run_backward_twice = self._kind.divides_rows  # A pipeline cannot.
        return self._fallbacks.recomputations.before(call, may_repeat=can_run_backward_twice, draws=draws)

    # The end of a step ------------------------------------------------------------------------------------------------

    def finish_gradients(self) -> None:
        """Make the gradients complete, and equal on all machines that hold them."""
        with self._shared.gradients.overhead():
            self._shared.finish_gradients()
            self._memory_watch.after_passes()
            self._runner.end_passes()

    def take_times(self) -> StepTimes | None:
        """Return this machine's times since the previous call, or None if the chooser does not need them."""
        if self.chooser is None or not self.chooser.is_watching:
            return None
        return self._clock.take()

    @using_shards()
    def after_step(self, times: Sequence[Sequence[float]]) -> None:
        """Give the chooser each machine's `take_times`.

        Call this only if `take_times` has returned times, which it never does without a chooser. No optimizer may have
        accumulated gradients.
        """
        chooser = self.chooser
        assert chooser is not None
        self._steps += 1
        self._is_between_steps = True
        self._repeated_draws.on_step()
        self.arrangement.pass_sizes = ()
        stored_name = self.profiles.find_newly_stored_tensor()
        if stored_name:
            self._fallbacks.rule_out(f"forward() stores a tensor in {stored_name}", (DIVIDED_ROWS, STAGES))
        if self._is_learning_to_skip():
            chooser.postpone_review()
        chooser.on_step([StepTimes(*each) for each in times])
        # If two steps have shown the chooser no call, there is nothing to share, and all machines do the same work.
        has_seen_call = chooser.has_chosen or chooser.has_measured
        has_whole_model = bool(self._placement.sharers)  # A pipeline has no sharers: its machines hold only stages.
        if self._steps == 2 and not has_seen_call and has_whole_model:
            self._fallbacks.leave_to_leader(  # Rank 0 continues alone.
                cause="the script never calls the model", remedy="compute the loss by calling the prepared model"
            )

    def _is_learning_to_skip(self) -> bool:
        """Count a step, and return whether it is one of the first in turns beside a frozen model.

        Every machine still computes that model's calls in those. The leader might therefore seem faster alone.
        """
        has_other_models = bool(self.frozen) or len(self._shared.interceptor.roots) > 1
        if not (has_other_models and isinstance(self._runner, PassesInTurn)):
            return False
        self._steps_beside_frozen += 1
        self._side_calls.have_tried_skipping = self._steps_beside_frozen > LEARNING_STEPS + 1
        return self._steps_beside_frozen < LEARNING_STEPS

    # Resuming and taking over -----------------------------------------------------------------------------------------

    @using_shards()
    def restore(self, way: Way | None, is_on_same_machines: bool) -> None:
        """Place the weights as a checkpoint's `way` had them, so that few of them travel when it is loaded.

        The same machines continue in that way if it used them all. Otherwise, the first training pass chooses anew.
        """
        chooser = self.chooser
        if chooser is None or chooser.has_chosen:
            return
        chooser.has_trained = True
        if way is None or not self._has_ranks_and_blocks_for(way):
            return
        if way.kind == "alone" and self._memory.fits_whole(ranks=[0]):
            # The way "alone" needs the other machines to leave, but the coming choice may want them. A pipeline of one
            # stage also has all weights on rank 0, and lets the others run the script without a stage until then.
            self.arrangement.use(Way("pipeline"))
        elif is_on_same_machines:
            has_share_for_each = len(way.shares) == self._mesh.size
            if KINDS[way.kind].has_stages or has_share_for_each:
                self.arrangement.use(way)
                uses_all_machines = len(way.members) == self._mesh.size
                chooser.keeps_way = uses_all_machines
        self._kind.place(self._shared, self.way)  # The weights follow the way that is active now.

    def _has_ranks_and_blocks_for(self, way: Way) -> bool:
        has_ranks = max(way.ranks) < self._mesh.size
        has_blocks = max(way.cuts, default=-1) < len(self._placement.blocks)  # A pipeline's stages meet at its cuts.
        return has_ranks and has_blocks

    def continue_alone(self) -> None:
        """Leave all further work to this machine, which has all weights and has dismissed the others."""
        self.chooser = None
        self.arrangement.use_among_members(Way("alone"), has_shrunk=True)
