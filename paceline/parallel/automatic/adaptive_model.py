"""Handle the script's calls into a model on joined machines, under whichever way they have chosen."""

from __future__ import annotations

import contextlib
import functools
import time
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.config.parallel import MICRO_BATCHES_PER_RANK
from paceline.errors import ModelError
from paceline.job import Job
from paceline.model import trees
from paceline.parallel.automatic.chooser import Chooser
from paceline.parallel.automatic.measurement import Profiler
from paceline.parallel.automatic.step_watch import StepTimes
from paceline.parallel.automatic.ways import Prediction, Profile, Way
from paceline.parallel.divided import passes
from paceline.parallel.divided.division import Division, find_division
from paceline.parallel.divided.path_guard import PathChanged, PathGuard
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.pipeline.pipeline import Pipeline, caller_of
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.stages import StageRunner
from paceline.parallel.recompute import choose_blocks, recompute_blocks
from paceline.parallel.sharing import gradient_sums, huggingface, micro_batches, randomness
from paceline.parallel.sharing.interception import Invocation
from paceline.parallel.sharing.memory import MARGINS, MemoryPlan
from paceline.parallel.sharing.messages import INT8_SCALE, LinkChannel
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.outputs import NOTICE_BYTES
from paceline.parallel.whole.scope import using_shards, using_stand_ins


class AdaptiveModel(Pipeline):
    """A pipeline whose machines may instead all hold the whole model, and divide each batch, or leave it to the leader.

    It starts with the whole model on every machine if that fits, so that any first choice only drops weights.

    Attributes:
        way: The current way. Before the first choice, every machine computes every call, or they form a pipeline.
        chooser: It is None if the job gives `shares`.
        is_representative: Returns whether a training pass that starts now is one of the training loop's.
        on_rearranged: Named functions that all ranks call after weights have moved. The argument says whether
            the ranks have only been renumbered.
    """

    _mesh: LinkMesh
    _channel: LinkChannel

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        mesh: LinkMesh,
        job: Job,
        memory: MemoryPlan,
    ) -> None:
        ranks, shares = tuple(range(mesh.size)), job.parallel.shares
        self._recomputable = {} if job.recompute else choose_blocks(model, 1, job.parallel.blocks)
        is_shared = bool(shares) or len(blocks) < mesh.size or memory.fits_whole()
        super().__init__(
            model, blocks, mesh, job.parallel, memory, job.codec == "int8", job.precision != "fp16", is_shared
        )
        self.way = Way("divided", ranks, shares, micro_batches=job.parallel.micro_batches or 1)
        if not is_shared:
            self.way = Way("pipeline", ranks, cuts=self.cuts, micro_batches=MICRO_BATCHES_PER_RANK * mesh.size)
        self.chooser = None if shares else Chooser(self, mesh)
        self.is_representative: Callable[[], bool] = lambda: True
        self.on_rearranged: dict[str, Callable[[bool], object]] = {}
        self._job, self._memory = job, memory
        self._profiler = Profiler(self._placement, self._interceptor, mesh, memory, optimizers)
        self._divisions: dict[Hashable, tuple[Division, PathGuard] | None] = {}
        """By kind of call. None computes it whole on every machine."""
        self._failures: dict[Hashable, ModelError] = {}
        self._drawn: set[str] = set()
        """The random tensors that the model has built in a pass which every machine has computed whole."""
        self._open: weakref.WeakSet[Any] = weakref.WeakSet()
        """The passes whose backward pass may still need the other machines."""
        self._evaluation: tuple[Hashable, float] | None = None
        """The kind of the latest call if it was divided without gradients, and the bytes fetched before it."""
        self._undivided_gradients: set[str] = set()
        self._steps, self._is_between_steps = 0, True
        self._model_s, self._passes, self._marks = 0.0, 0, self._read_marks()
        if shares and memory.fits_whole(MARGINS[0] / 2):
            mesh.on_ample_memory()

    @property
    def way_of_machines(self) -> Way:
        """The current way, with the machines' original numbers as its ranks."""
        return replace(self.way, ranks=tuple(self._mesh.machines[rank] for rank in self.way.ranks))

    # Choosing ---------------------------------------------------------------------------------------------------------

    def measure(self, work: Workload) -> Profile:
        profile = self._profiler.measure(work)
        profile.can_recompute, profile.passes = bool(self._recomputable), self._job.accumulate
        profile.activation_scale = INT8_SCALE if self._job.codec == "int8" else 1.0
        return profile

    def try_way(self, way: Way, work: Workload, caller: object) -> None:
        """Without a `caller`, only place the weights. A way that needs no trial leaves that to `adopt`."""
        if way.kind == "pipeline" or caller is None:
            self._place(way)
        if caller is not None and way.kind == "pipeline":
            self._plan(work, caller, caller not in self._placement.units)
        elif caller is not None and (way.kind == "divided" or way.micro_batches > 1):
            self._place(Way("divided", tuple(range(self._mesh.size))))
            self._divisions[self._kind(work, caller)] = self._find_division(work, caller)

    def adopt(self, chosen: Prediction) -> None:
        way, mesh = chosen.way, self._mesh
        if way.recomputes:
            recompute_blocks(self._placement.model, self._recomputable)
            self._recomputable = {}
        self._placement.keeps_spares = mesh.rank in way.members
        self._assignment.is_settled = True
        if mesh.rank in way.ranks and way.kind == "pipeline":
            need = chosen.memory_bytes[way.ranks.index(mesh.rank)]
            spare = max(0.0, MARGINS[0] * self._memory.limits[mesh.rank] - need)
            assert self._overlap is not None
            held = sum(each.nbytes for each in self._placement.model.parameters())
            self._overlap.spend(spare, max(0.0, need - held) / way.micro_batches, held)
        self._arrange(way)

    def _arrange(self, way: Way) -> None:
        mesh = self._mesh
        self._place(way)
        with using_stand_ins():
            for callback in self.on_rearranged.values():
                callback(False)
        if len(members := way.members) < mesh.size:
            mesh.keep(members)
            way, self._channel.rank, self._placement.size = way.among_members(), mesh.rank, mesh.size
            self._memory.limits = [self._memory.limits[rank] for rank in members]
            self._assign(way)
            self._assignment.on_moved()
            for callback in self.on_rearranged.values():
                callback(True)
        if mesh.size == 1:
            self._interceptor.bypass()
            for handle in list(self._guarded.values()):
                handle.remove()
        self.way = way

    def _place(self, way: Way) -> None:
        placement, is_pipeline = self._placement, way.kind == "pipeline"
        now = (placement.sharers, placement.stage_ranks, placement.cuts) if is_pipeline else placement.sharers
        if now != (((), way.ranks, way.cuts) if is_pipeline else way.ranks):
            self._assignment.move(functools.partial(self._assign, way))
        self._micro_batches = way.micro_batches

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
            self.way = Way("pipeline")
        elif is_on_same_machines and (way.kind == "pipeline" or len(way.shares) == self._mesh.size):
            self.way, chooser.keeps_way = way, len(way.members) == self._mesh.size
        self._place(self.way)

    def _decide(self, work: Workload, caller: object) -> None:
        chooser, is_first, self._is_between_steps = self.chooser, self._is_between_steps, False
        if chooser is None or not chooser.is_due:
            return
        if (is_first if chooser.has_chosen else self._steps or self.is_representative()) and self._is_idle():
            chooser.has_trained |= self._steps > 0
            chooser.decide(work, caller)

    def _is_idle(self) -> bool:
        """Return whether no machine has a pass that awaits its backward pass."""
        is_chosen = self.chooser is not None and self.chooser.has_chosen
        return not is_chosen or not any(self._mesh.all_gather("choosing again", bool(self._open)))

    # Steps ------------------------------------------------------------------------------------------------------------

    def _read_marks(self) -> tuple[float, float, float]:
        return time.perf_counter(), self._mesh.waited_s, self._channel.fetched_bytes

    def take_times(self) -> StepTimes | None:
        """Return this machine's times since the previous call, if they are wanted."""
        if self.chooser is None or not self.chooser.is_watching:
            return None
        before, self._marks = self._marks, self._read_marks()
        step_s, waited_s, fetched = (now - then for now, then in zip(self._marks, before, strict=True))
        times, self._model_s, self._passes = StepTimes(step_s, self._model_s, waited_s, self._passes, fetched), 0.0, 0
        return times

    @using_shards()
    def after_step(self, times: Sequence[Sequence[float]]) -> None:
        """Take each machine's `take_times`, at a moment when no optimizer has accumulated gradients."""
        assert self.chooser is not None
        self._steps, self._is_between_steps = self._steps + 1, True
        self.chooser.on_step([StepTimes(*each) for each in times])
        if self._steps == 2 and not self.chooser.has_chosen and self._placement.sharers:
            self.chooser.leave_to_leader()
            self._arrange(Way("alone"))

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        began_s, waited_s = time.perf_counter(), self._mesh.waited_s
        try:
            yield
        finally:
            self._model_s += time.perf_counter() - began_s - (self._mesh.waited_s - waited_s)

    # The script's calls -----------------------------------------------------------------------------------------------

    @using_shards()
    def _enter(
        self, module: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        is_recomputation = torch._C._current_graph_task_id() != -1
        is_training = torch.is_grad_enabled() and not is_recomputation
        has_cache = bool(huggingface.find_caches((args, kwargs)) or (kwargs.get("use_cache") and not is_training))
        work = Workload(lambda batch: forward(*batch[0], **batch[1]), trees.detach((args, kwargs)))
        if is_training and not has_cache:
            self._before_pass(work, module)
        try:
            return self._forward(work, module, forward, (args, kwargs), is_training, is_recomputation or has_cache)
        except PathChanged:
            self._passes -= is_training
            return self._enter(module, forward, args, kwargs)

    def _forward(
        self,
        work: Workload,
        module: nn.Module,
        forward: Callable[..., Any],
        arguments: Any,
        is_training: bool,
        is_whole: bool,
    ) -> Any:
        args, kwargs = arguments
        with self._timed() if is_training else contextlib.nullcontext():
            if not self._placement.sharers:
                return super()._enter(module, forward, args, kwargs)
            with self._interceptor.routed_to(_compute):
                if is_whole or (found := self._divide(work, module)) is None:
                    with randomness.kept_in_step(self._mesh.device):
                        return forward(*args, **kwargs)
                summed = functools.partial(self._summed, work)
                output = passes.run_forward(self._placement.model, work, *found, self._channel, arguments, summed)
        if is_training:
            self._open.add(work)
        else:
            self._evaluation = self._kind(work, module), self._channel.fetched_bytes
        return output

    @using_shards()
    def backward(
        self,
        loss_fn: Callable[[Any], Tensor],
        batch: Any,
        weight: Callable[[Any], Any] | None = None,
        scale: Callable[[Tensor], Tensor] | None = None,
    ) -> Tensor:
        work, caller = Workload(loss_fn, trees.detach(batch), is_loss=True, weight=weight), caller_of(loss_fn)
        scale = scale or (lambda loss: loss)
        self._before_pass(work, caller)
        with self._timed():
            if not self._placement.sharers:
                return super().backward(loss_fn, batch, weight, scale)
            with self._interceptor.routed_to(_compute):
                if (found := self._divide(work, caller)) is None:
                    with randomness.kept_in_step(self._mesh.device):
                        torch.autograd.backward(scale(loss := loss_fn(batch)))
                    return loss.detach()
                summed = functools.partial(self._summed_gradients, sends_early=self.way.micro_batches == 1)
                mean = None
                with contextlib.suppress(PathChanged):
                    mean = passes.run_loss(
                        self._placement.model, work, *found, self._channel, self.way.micro_batches, summed, scale
                    )
        if mean is None:
            self._passes -= 1
            return self.backward(loss_fn, batch, weight, scale)
        self._end_backward()
        micro_batches.continue_backward(batch, work.batch)
        return mean

    def _before_pass(self, work: Workload, caller: object) -> None:
        """Choose if that is due, and leave a way that cannot run this kind of call."""
        self._passes += 1
        self._decide(work, caller)
        chooser, kind = self.chooser, self._kind(work, caller)
        if self._mesh.size > 1:
            self._guard_parameters()
        if chooser is None or not chooser.has_chosen or self._mesh.size == 1:
            return
        try:
            if not self._placement.sharers and kind not in self._plans:
                self._plan(work, caller, caller not in self._placement.units)
            elif self._placement.sharers and kind not in self._divisions and self._has_enough_rows(work):
                self._divisions[kind] = None
                self._divisions[kind] = self._find_division(work, caller)
        except ModelError as error:
            if self._is_idle():
                chooser.exclude(error, work, caller)
            elif not self._placement.sharers:
                raise

    def _has_enough_rows(self, work: Workload) -> bool:
        return micro_batches.count_rows(work.batch) >= max(2, self._mesh.size)

    def _find_division(self, work: Workload, caller: object, parts: Sequence[slice] = ()) -> tuple[Division, PathGuard]:
        """Raises ModelError, also for a kind of call whose division has failed before."""
        if (kind := self._kind(work, caller)) in self._failures:
            raise self._failures[kind]

        def verify(work: Workload) -> bool:
            try:  # Small parts expose a selection among examples, and the real ones a path that depends on the data.
                found = self._find_division(work, caller)
                found = self._find_division(work, caller, work.parts) if len(work.parts) > 1 else found
            except ModelError as error:
                self._failures[kind] = error
                del self._divisions[kind]
                return False
            is_same = (found[0].batched, found[0].rules) == (division.batched, division.rules)
            if not (holds := is_same and self._drawn.issuperset(found[0].drawn)):
                self._divisions[kind] = found
            division.is_random |= found[0].is_random
            return holds

        with self._interceptor.routed_to(_compute):
            division = find_division(self._placement.model, work, self._mesh, parts)
        return division, PathGuard(verify)

    def _divide(self, work: Workload, caller: object) -> tuple[Division, PathGuard] | None:
        """Set the workload's parts and seed, and return its division. Return None to compute it whole."""
        mesh, way, rows = self._mesh, self.way, micro_batches.count_rows(work.batch)
        evaluation, self._evaluation = self._evaluation, None
        if evaluation is not None and self._channel.fetched_bytes - evaluation[1] > NOTICE_BYTES:
            self._divisions[evaluation[0]] = None  # The script reads its large outputs, so compute them everywhere.
        is_accumulated = work.is_loss and way.micro_batches > 1
        if not (way.shares or is_accumulated) or not self._has_enough_rows(work):
            return None
        mesh.check_in(f"a pass over {rows} rows")
        if (kind := self._kind(work, caller)) not in self._divisions:
            try:
                self._divisions[kind] = self._find_division(work, caller)
            except ModelError:
                if torch.is_grad_enabled() and self.chooser is None:
                    raise
                self._divisions[kind] = None
        found = self._divisions[kind]
        if found is None or not set(micro_batches.batched_leaves(work.batch)).issuperset(found[0].batched):
            return None
        if not self._drawn.issuperset(found[0].drawn):
            self._drawn.update(found[0].drawn)
            return None
        work.parts = passes.divide_rows(rows, way.shares or [1])
        self._micro_batches_run += mesh.size
        work.seed = randomness.draw_seed() if found[0].is_random else self._job.seed + self._micro_batches_run
        return found

    @contextlib.contextmanager
    def _summed(self, work: Workload, inputs: list[Tensor]) -> Iterator[None]:
        self._mesh.check_in("a backward pass")
        self._await_end_of_backward(has_own_gradients=False)
        with self._timed(), self._interceptor.routed_to(_compute), self._summed_gradients(inputs, sends_early=True):
            yield
        self._open.discard(work)

    def _runner(
        self, work: Workload, plan: Plan, objective: Callable[[int, Tensor], Tensor] | None = None
    ) -> StageRunner:
        if torch.is_grad_enabled() and objective is None:
            self._open.add(work)
        return super()._runner(work, plan, objective)

    @contextlib.contextmanager
    def _plain_backward(self, work: Workload, module: nn.Module, plan: Plan, inputs: list[Tensor]) -> Iterator[None]:
        with self._timed(), super()._plain_backward(work, module, plan, inputs):
            yield
        self._open.discard(work)

    def _on_gradient(self, name: str, gradient: Tensor | None) -> None:
        if not self._is_in_backward:
            self._undivided_gradients.add(name)
        super()._on_gradient(name, gradient)

    @using_shards()
    def finish_gradients(self) -> None:
        """Only gradients that every machine has computed for itself can differ in their last bits."""
        names, self._undivided_gradients = self._undivided_gradients, set()
        if not self._placement.sharers:
            super().finish_gradients()
        elif names and self._mesh.size > 1:
            self._has_new_gradients = False
            parameters = self._placement.model.named_parameters()
            gradient_sums.copy_from_first_stage([each for name, each in parameters if name in names], self._channel)


def _compute(invocation: Invocation) -> Any:
    return invocation.compute()
