"""Pass the script's calls into a model on joined machines to the way that they have chosen, and change that way."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.optim import Optimizer

from paceline.config.parallel import MICRO_BATCHES_PER_RANK, Parallel
from paceline.errors import ModelError
from paceline.job import Job
from paceline.model import trees
from paceline.parallel.automatic import differentiation, prediction
from paceline.parallel.automatic.chooser import NEW_CALL, Chooser
from paceline.parallel.automatic.differentiation import DIFFERENTIATES, EXCLUDED_KINDS, Recomputations
from paceline.parallel.automatic.frozen_models import FrozenModels
from paceline.parallel.automatic.measurement import Profiler
from paceline.parallel.automatic.side_calls import SideCalls
from paceline.parallel.automatic.step_watch import StepTimes
from paceline.parallel.automatic.ways import Prediction, Profile, SideCall, Way
from paceline.parallel.divided.cost import DivisionCost
from paceline.parallel.divided.coupling import find_coupling
from paceline.parallel.divided.divided_batch import DividedBatch, Draws
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.model_state import is_script_class
from paceline.parallel.pipeline import Pipeline
from paceline.parallel.pipeline.stage_assignment import assign_first_cuts
from paceline.parallel.recompute import choose_blocks, recompute_blocks
from paceline.parallel.sharing.interception import then
from paceline.parallel.sharing.memory import MARGINS, MemoryPlan
from paceline.parallel.sharing.messages import INT8_SCALE
from paceline.parallel.sharing.micro_batches import Workload, batched_leaves
from paceline.parallel.sharing.shared_model import Call, Scale, WayRunner
from paceline.parallel.turns.passes import PassesInTurn
from paceline.parallel.whole.scope import using_shards, using_stand_ins


class AdaptiveModel(WayRunner):
    """Takes over the calls from a `pipeline`, which becomes one of several ways. Its ranks still hold everything.

    Attributes:
        way: The current way. Before the first choice, every machine computes every call, or they form a pipeline.
        chooser: It is None if the job gives `shares` or `turns`.
        frozen: The models of `worker.prepare_frozen`.
        is_representative: Returns whether a training pass that starts now is one of the training loop's.
        on_rearranged: Named functions that all ranks call after weights have moved. The argument says whether
            the ranks have only been renumbered.
    """

    pipeline_drawback = ""
    """Why to form a pipeline only if no other way fits."""

    def __init__(self, pipeline: Pipeline, optimizers: Sequence[Optimizer], job: Job, memory: MemoryPlan) -> None:
        shared, parallel = pipeline.shared, job.parallel
        mesh = shared.mesh
        assert isinstance(mesh, LinkMesh)
        self._shared, self._mesh, self._placement, self._job, self._memory = shared, mesh, shared.placement, job, memory
        is_given, ranks = bool(parallel.shares or parallel.turns), tuple(range(mesh.size))
        self._pipeline, self._turns = pipeline, PassesInTurn(shared)
        self._divided = DividedBatch(shared, job.seed, is_required=is_given)
        self._divided.on_body = self._before_shared_pass
        self._side_calls = SideCalls(mesh, shared)
        self.frozen = FrozenModels(shared, self._side_calls, job.seed)
        self._recomputable = {} if job.recompute else choose_blocks(shared.model, 1, parallel.blocks)
        self.chooser = None if is_given else Chooser(self, mesh)
        self.is_representative: Callable[[], bool] = lambda: True
        self.on_rearranged: dict[str, Callable[[bool], object]] = {}
        self._profiler = Profiler(shared.placement, shared.interceptor, mesh, memory, optimizers)
        self._steps, self._is_between_steps, self._passes = 0, True, 0
        self._stated_passes = 0
        self._sizes: Sequence[int] = ()
        """Those of the current step's passes, if the library has named them."""
        self._is_in_library_loss = False
        self._marks = self._read_marks()
        pipeline.disable_balancing()
        shared.route_to(self)
        mesh.find_grad = self._find_grad
        self._recomputations = Recomputations(shared, self._on_unusual_backward)
        if not (is_given or len(shared.placement.blocks) < mesh.size or memory.fits_whole()):
            self._start_in_stages(parallel)
        elif parallel.turns:
            self._use(Way("turns", ranks, parallel.turns))
        else:
            self._use(Way("divided", ranks, parallel.shares, micro_batches=parallel.micro_batches or 1))
        if is_given and memory.fits_whole(MARGINS[0] / 2):
            mesh.on_ample_memory()

    def _start_in_stages(self, parallel: Parallel) -> None:
        """Drop the weights that a machine lacks the room for. Raises ModelError if no placement fits."""
        placement, memory = self._placement, self._memory
        try:
            assign_first_cuts(placement, parallel, memory)
        except ModelError:  # A machine may be too small for any stage.
            roomiest = memory.limits.index(max(memory.limits))
            holder = next((rank for rank in (0, roomiest) if memory.fits_whole(MARGINS[-1], [rank])), None)
            if holder is None:
                raise
            placement.assign((), (holder,))
        placement.release_foreign_parameters(self._mesh.rank)
        count = MICRO_BATCHES_PER_RANK * self._mesh.size if placement.cuts else 1
        self._use(Way("pipeline", placement.stage_ranks, cuts=placement.cuts, micro_batches=count))

    @property
    def way_of_machines(self) -> Way:
        """The current way, with the machines' original numbers as its ranks."""
        return replace(self.way, ranks=tuple(self._mesh.machines[rank] for rank in self.way.ranks))

    def _use(self, way: Way) -> None:
        """Hand all further calls to this way, whose weights are in place."""
        shared, runners = self._shared, {"pipeline": self._pipeline, "turns": self._turns}
        self.way, self._runner = way, runners.get(way.kind, self._divided)
        self._pipeline.micro_batches = self._divided.micro_batches = way.micro_batches
        self._divided.shares = way.shares
        self.frozen.shares, self.frozen.divides_gradients = {}, way.kind == "divided"
        self.frozen.default_shares = way.shares if way.kind == "divided" else ()
        assert self._pipeline.queue is not None
        self._pipeline.queue.sums_weights = way.kind != "pipeline"
        shared.gradients.queue = self._turns.queue if way.kind == "turns" else self._pipeline.queue
        shared.interceptor.intercept_units(way.kind != "turns")
        if way.kind == "turns":
            self._turns.rotation.shares = list(way.shares)
            self._turns.rotation.plan(self._sizes)

    # Choosing ---------------------------------------------------------------------------------------------------------

    def measure(self, work: Workload) -> Profile:
        self._shared.interceptor.intercept_units(True)
        profile, can_wait = self._profiler.measure(work), self._shared.gradients.can_wait
        profile.can_recompute = bool(self._recomputable)
        profile.activation_scale = INT8_SCALE if self._job.codec == "int8" else 1.0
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

    def share_side_calls(self, shares: Mapping[str, Sequence[float]]) -> None:
        self.frozen.shares = shares

    def try_way(self, way: Way, work: Workload, caller: object) -> DivisionCost | None:
        """Without a `caller`, only place the weights. A way that needs no trial leaves that to `adopt`."""
        self._shared.interceptor.intercept_units(way.kind != "turns")
        if caller is not None and way.kind == "pipeline" and way.micro_batches > 1 and self._placement.sharers:
            self._check_blocks(work)
        if way.kind == "pipeline" or caller is None:
            self._place(way)
        if caller is not None and way.kind == "pipeline":
            self._pipeline.find_plan(work, caller)
        elif caller is not None and (way.kind == "divided" or way.micro_batches > 1):
            self._place(Way("divided", tuple(range(self._mesh.size)), micro_batches=way.micro_batches))
            return self._divided.find_division(work, caller)
        return None

    def _check_blocks(self, work: Workload) -> None:
        """Raise ModelError if micro-batches might change a later batch's result. The leader needs all weights."""
        shared, blocks = self._shared, [unit.module for unit in self._placement.blocks]
        self._mesh.barrier("a trial pass")
        with shared.gradients.paused(), shared.interceptor.computing():
            model, batched = shared.model, batched_leaves(work.batch)
            is_own = self._mesh.is_leader and any(is_script_class(type(each)) for each in model.modules())
            found = find_coupling(model, work, batched, self._mesh.device, blocks) if is_own else ""
        if found := self._mesh.broadcast(found, name="a coupling of rows"):
            raise ModelError(found)

    def adopt(self, chosen: Prediction) -> None:
        way, mesh, queue = chosen.way, self._mesh, self._pipeline.queue
        if way.recomputes:
            recompute_blocks(self._placement.model, self._recomputable)
            self._recomputable = {}
        self._placement.keeps_spares = mesh.rank in way.members
        self._pipeline.assignment.is_settled = True
        if mesh.rank in way.ranks and way.kind == "pipeline":
            need = chosen.memory_bytes[way.ranks.index(mesh.rank)]
            spare = max(0.0, MARGINS[0] * self._memory.limits[mesh.rank] - need)
            assert queue is not None
            held = sum(each.nbytes for each in self._placement.model.parameters())
            queue.spend(spare, max(0.0, need - held) / way.micro_batches, held)
        self._arrange(way)
        self._marks = self._read_marks()[:3] + self._marks[3:]  # The choice's time is no part of the step.

    def fall_back(self, error: ModelError) -> None:
        if not self._placement.sharers and not self._memory.fits_whole(MARGINS[-1], [0]):
            raise error
        self._leave_to_leader(error.what, error.fix)

    def _leave_to_leader(self, cause: str, remedy: str) -> None:
        assert self.chooser is not None
        self._shared.finish_gradients()
        self.chooser.leave_to_leader(cause, remedy)
        self._placement.keeps_spares = self._mesh.is_leader
        self._arrange(Way("alone"))

    @using_shards()
    def compute_everywhere(self) -> None:
        if self.way != (everywhere := Way("divided", tuple(range(self._mesh.size)))) or not self._placement.sharers:
            with torch.no_grad():
                self._shared.gradients.settle()
                self._arrange(everywhere)
                self._shared.gradients.before_forward()

    def _end_step_everywhere(self, cause: str) -> bool:
        """Let every machine compute the rest of the step whole. Return False if one lacks the room for the weights.

        No machine loses a weight, so the backward passes of a pipeline's earlier calls remain possible.
        """
        assert self.chooser is not None
        if has_room := bool(self._placement.sharers) or self._memory.fits_whole(MARGINS[-1]):
            self.compute_everywhere()
            self.chooser.choose_soon(cause)
        return has_room

    def _arrange(self, way: Way) -> None:
        mesh, shared = self._mesh, self._shared
        shared.deliveries.receive_all()  # The ranks may get other numbers.
        self._place(way)
        with using_stand_ins():
            for callback in self.on_rearranged.values():
                callback(False)
        if len(members := way.members) < mesh.size:
            mesh.keep(members)
            way, shared.channel.rank, self._placement.size = way.among_members(), mesh.rank, mesh.size
            self._memory.limits = [self._memory.limits[rank] for rank in members]
            self._assign(way)
            self._pipeline.assignment.on_moved()
            for callback in self.on_rearranged.values():
                callback(True)
        if mesh.size == 1:
            shared.interceptor.bypass()
            shared.gradients.leave_alone()
        self._use(way)

    def _place(self, way: Way) -> None:
        placement, is_pipeline = self._placement, way.kind == "pipeline"
        now = (placement.sharers, placement.stage_ranks, placement.cuts) if is_pipeline else placement.sharers
        if now != (((), way.ranks, way.cuts) if is_pipeline else way.ranks):
            self._pipeline.assignment.move(functools.partial(self._assign, way))
        self._pipeline.micro_batches = self._divided.micro_batches = way.micro_batches

    def _assign(self, way: Way) -> None:
        if way.kind == "pipeline":
            self._placement.assign(way.cuts, way.ranks)
        else:
            self._placement.sharers, self._placement.cuts = way.ranks, ()

    @using_shards()
    def restore(self, way: Way | None, is_on_same_machines: bool) -> None:
        """Place the weights as a checkpoint's `way` had them, so that few of them travel when it is loaded.

        The same machines continue in that way if it used them all. Otherwise, the first training pass chooses anew.
        """
        if (chooser := self.chooser) is None or chooser.has_chosen:
            return
        chooser.has_trained, blocks = True, len(self._placement.blocks)
        if way is None or max(way.ranks) >= self._mesh.size or max(way.cuts, default=-1) >= blocks:
            return
        if way.kind == "alone" and self._memory.fits_whole(ranks=[0]):
            self._use(Way("pipeline"))
        elif is_on_same_machines and (way.kind == "pipeline" or len(way.shares) == self._mesh.size):
            self._use(way)
            chooser.keeps_way = len(way.members) == self._mesh.size
        self._place(self.way)

    def _before_pass(self, work: Workload, caller: object) -> None:
        """Choose if that is due, and leave a way that cannot run this kind of call."""
        chooser, gradients, is_first, self._is_between_steps = (
            self.chooser,
            self._shared.gradients,
            self._is_between_steps,
            False,
        )
        self._passes += 1
        gradients.before_forward()
        if chooser is None:
            return
        if is_first:
            self._side_calls.on_first_pass()
        if (
            chooser.is_due
            and (is_first if chooser.has_chosen else self._steps or self.is_representative())
            and self._is_idle()
        ):
            chooser.has_trained |= self._steps > 0
            gradients.settle()
            chooser.decide(work, caller)
            gradients.before_forward()
        self._check(work, caller)

    def _check(self, work: Workload, caller: object) -> None:
        chooser, gradients = self.chooser, self._shared.gradients
        if chooser is None or self._mesh.size == 1 or not (chooser.has_chosen or self._runner is self._pipeline):
            return
        if chooser.has_chosen and self.way.kind == "divided" and not self.way.shares:  # It only ends the step.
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
        if self.way.kind == "divided" and self.chooser.is_one_of_several(caller):
            self.chooser.on_division(DivisionCost(whole_share=1.0, reason=error.what), caller)
            return
        is_idle = self._is_idle()
        if is_idle and self.chooser.has_chosen:
            self._shared.finish_gradients()
            self.chooser.exclude(error, work, caller)
        elif is_idle:
            self.fall_back(error)
        elif self._runner is self._pipeline:
            self.chooser.rule_out({"pipeline": error.what})
            if not (self.chooser.has_chosen and self._end_step_everywhere(NEW_CALL)):
                raise error

    def _is_idle(self) -> bool:
        """Return whether no machine has a shared pass that awaits its backward pass."""
        is_shared = self._runner is self._pipeline or (self.chooser is not None and self.chooser.has_chosen)
        return not is_shared or not any(self._mesh.all_gather("choosing again", bool(self._shared.open_passes)))

    # Scripts that differentiate as only one machine can ---------------------------------------------------------------

    @property
    def _is_watched(self) -> bool:
        return self.chooser is not None and self.chooser.awaits_step

    def _find_grad(self) -> Callable[..., Sequence[Tensor | None]] | None:
        """Return what carries out `torch.autograd.grad` for weights, after leaving a way that cannot."""
        if self._runner is self._turns:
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
            self._sizes = sizes
            self._turns.rotation.plan(sizes)

    def finish_gradients(self) -> None:
        self._shared.finish_gradients()
        if self._turns.rotation.taken:
            self._sizes = ()
            self._turns.rotation.restart()

    def _read_marks(self) -> tuple[float, ...]:
        gradients, deliveries = self._shared.gradients, self._shared.deliveries
        audit_s = self._divided.bodies.trial_s + self.frozen.trial_s
        times_s = time.perf_counter() - audit_s, gradients.model_s, self._mesh.waited_s - audit_s
        return *times_s, self._passes, deliveries.fetched_bytes, gradients.sums, deliveries.waits

    def take_times(self) -> StepTimes | None:
        """Return this machine's times since the previous call, if they are wanted."""
        if self.chooser is None or not self.chooser.is_watching:
            return None
        before, self._marks = self._marks, self._read_marks()
        return StepTimes(*(now - then for now, then in zip(self._marks, before, strict=True)))

    @using_shards()
    def after_step(self, times: Sequence[Sequence[float]]) -> None:
        """Take each machine's `take_times`, at a moment when no optimizer has accumulated gradients."""
        assert self.chooser is not None
        self._steps, self._is_between_steps, self._sizes = self._steps + 1, True, ()
        self.chooser.on_step([StepTimes(*each) for each in times])
        if self._steps == 2 and not (self.chooser.has_chosen or self.chooser.has_measured) and self._placement.sharers:
            self._leave_to_leader("the script never calls the model", "compute the loss by calling the prepared model")

    # The script's calls -----------------------------------------------------------------------------------------------

    def forward(self, call: Call) -> Any:
        if not call.is_recomputation and not self._trains(call):
            return self._side_call(call)
        if call.is_training and not call.has_cache:
            self._before_pass(call.work, call.module)
        finish = self._watcher(call) if call.is_training else None
        result = self._runner.forward(call)
        return result if finish is None else then(result, finish)

    def _trains(self, call: Call) -> bool:
        """A frozen one of several prepared models is often called with gradients enabled."""
        if not call.is_training or len(self._shared.interceptor.roots) == 1 or trees.differentiable(call.arguments):
            return call.is_training
        return any(each.requires_grad for each in call.module.parameters())

    def _side_call(self, call: Call) -> Any:
        """Compute a call of a prepared model that trains nothing."""
        shared, way, rank = self._shared, self.way, self._mesh.rank
        if call.is_training and not call.has_cache:
            shared.gradients.before_forward()
            if self._runner is self._pipeline:
                self._check(call.work, call.module)
                way, rank = self.way, self._mesh.rank
        forward = shared.whole if self._runner is self._turns else self._runner.forward
        shares = way.shares if way.kind == "divided" and way.shares else [1] * len(way.ranks) * (way.kind == "pipeline")
        share = shares[way.ranks.index(rank)] / sum(shares) if shares and rank in way.ranks else 1.0
        name = f"{type(call.module).__name__} {shared.interceptor.modules.get(call.module, '')}".strip()
        return self._side_calls.run(name, call, forward, share, is_frozen=False)

    def _watcher(self, call: Call) -> Callable[[Any], Any] | None:
        """Return what prepares a training pass's output for an unusual backward pass."""
        if self._is_watched:
            return functools.partial(differentiation.watch, on_seen=self._rule_out)
        return self._before_shared_pass(call, None) if self.way.kind == "pipeline" else None

    def _before_shared_pass(self, call: Call, draws: Draws | None) -> Callable[[Any], Any] | None:
        if self.chooser is None or not self.chooser.has_chosen or self._is_in_library_loss:
            return None
        return self._recomputations.before(call, self.way.kind == "divided", draws)

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        self._before_pass(work, caller)
        return self._runner.run_loss(work, caller, scale)

    def library_loss(self, function: Callable[[Any], Tensor], batch: Any) -> Tensor:
        """Return `function(batch)`, which is a scalar, and which only one machine needs to call.

        Passes in turn then cover all its calls of the models, and need not know the shapes of their outputs.
        """
        if self._runner is self._turns and not (self.chooser is not None and self.chooser.is_due):
            self._passes, self._is_between_steps = self._passes + 1, False
            return self._turns.loss(function, batch, "the library's loss")
        self._is_in_library_loss = True
        try:
            return function(batch)
        finally:
            self._is_in_library_loss = False
