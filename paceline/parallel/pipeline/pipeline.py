"""Split a model into stages, and handle the script's calls into it."""

from __future__ import annotations

import contextlib
import functools
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from paceline.config.parallel import MICRO_BATCHES_PER_RANK, Parallel
from paceline.errors import ModelError, ScriptError
from paceline.model import trees
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.mesh import RankMesh
from paceline.parallel.pipeline import plain_loop
from paceline.parallel.pipeline.buffers import BufferCopies
from paceline.parallel.pipeline.link_stages import LinkStageRunner, Overlap
from paceline.parallel.pipeline.plan import Plan
from paceline.parallel.pipeline.probe import Probe
from paceline.parallel.pipeline.stage_assignment import StageAssignment, assign_first_cuts
from paceline.parallel.pipeline.stages import Span, StageRunner
from paceline.parallel.pipeline.weight_gradients import WeightGradients
from paceline.parallel.sharing import gradient_sums, huggingface, micro_batches, outputs, randomness
from paceline.parallel.sharing.dataflow import outside_use_error
from paceline.parallel.sharing.interception import Interceptor, Invocation
from paceline.parallel.sharing.memory import MemoryPlan
from paceline.parallel.sharing.messages import Channel, LinkChannel
from paceline.parallel.sharing.micro_batches import Workload
from paceline.parallel.sharing.placement import Placement
from paceline.parallel.spare_weights import SpareWeights
from paceline.parallel.whole.hooks import postponed_hooks
from paceline.parallel.whole.scope import using_shards

MAX_SPANS = 4096


class Pipeline:
    """Pipelines a model in place. All ranks must then call it with the same inputs, and all get the same output.

    Args:
        model: The model, with the same weights on all ranks. Other stages' parameters become empty.
        blocks: The modules to divide into stages, in the order of their calls.
        mesh: The worker's ranks.
        parallel: The settings.
        memory: The limits of joined machines.
        uses_int8: Whether joined machines quantize activations and their gradients.
        may_defer: Whether joined machines may defer weight gradients, which bypasses the hooks of loss scaling.
        is_shared: Whether all ranks keep the whole model for now. Only a subclass can run it then.

    Attributes:
        after_backward: Functions that every stage calls when a whole backward pass has ended.
        spares: This rank's copies of the other stages' initial weights.
        buffers: Updates this rank's copies of their buffers.

    Raises:
        ModelError: The model has too few blocks, or does not fit `cuts`, `replicate` or the memory.
    """

    def __init__(
        self,
        model: nn.Module,
        blocks: Sequence[nn.Module],
        mesh: RankMesh,
        parallel: Parallel,
        memory: MemoryPlan | None = None,
        uses_int8: bool = False,
        may_defer: bool = True,
        is_shared: bool = False,
    ) -> None:
        self.after_backward: list[Callable[[], None]] = []
        self.spares = SpareWeights(mesh)
        self._mesh, self._parallel = mesh, parallel
        self._channel = LinkChannel(mesh, uses_int8) if isinstance(mesh, LinkMesh) else Channel(mesh)
        has_links = isinstance(mesh, LinkMesh)
        self._placement = placement = Placement(model, blocks, parallel, self.spares, has_links)
        if is_shared:
            placement.sharers = placement.stage_ranks
        else:
            assign_first_cuts(placement, parallel, memory)
        placement.keeps_spares &= self.spares.are_lasting or not parallel.cuts
        placement.release_foreign_parameters(self._channel.rank)
        self.buffers = BufferCopies(placement, self._channel)
        self._overlap: Overlap | None = None
        if has_links:
            layers = {module: None for unit in placement.units.values() for module in unit.module.modules()}
            self._overlap = Overlap(WeightGradients(layers if may_defer else (), self._may_defer))
        self._interceptor = Interceptor(model, placement.units.values(), self._enter, is_shared)
        can_send = outputs.can_send if has_links else lambda _: False
        self._probe = Probe(placement, self._interceptor, self._channel, can_send)
        self._assignment = StageAssignment(placement, self._interceptor, self._channel, parallel, memory)
        self._owned: set[Tensor] = set()
        self._relayed: set[Hashable] = set()
        """The kinds of calls without gradients that cannot run in micro-batches."""
        self._plans: dict[Hashable, dict[bool, Plan]] = {}
        self._spans: deque[Span] = deque(maxlen=MAX_SPANS)
        self._guarded = WeakIdKeyDictionary()
        self._is_in_backward = self._has_new_gradients = False
        self._micro_batches = parallel.micro_batches or MICRO_BATCHES_PER_RANK * parallel.pipeline
        self._micro_batches_run, self._awaited_task = 0, -1

    @property
    def cuts(self) -> tuple[int, ...]:
        """The index of the first block of each stage after the first."""
        return self._placement.cuts

    @property
    def local_blocks(self) -> list[nn.Module]:
        """The blocks that this rank holds, except for an embedding that is tied to the head."""
        blocks = self._placement.blocks[1:] if self._placement.has_tied_ends else self._placement.blocks
        return list({unit.module: None for unit in blocks if unit.rank == self._channel.rank})

    @property
    def local_block_names(self) -> list[str]:
        """The names of the blocks that this rank runs, in order."""
        return [unit.name for unit in self._placement.blocks if unit.rank == self._channel.rank]

    def holders(self, name: str) -> tuple[int, ...]:
        """Return the pipeline indices that hold a parameter or buffer: either one or all."""
        return self._placement.holders(name)

    def enable_balancing(self, on_moved: Callable[[], None]) -> None:
        """Let the first training pass move blocks by measured time, and call `on_moved` afterwards.

        Explicit cuts stay, and so do blocks that FSDP or tensor parallelism has split.
        """
        self._assignment.on_moved = on_moved
        self._assignment.may_move = not self._parallel.cuts and self._parallel.ranks == self._parallel.pipeline

    def disable_balancing(self) -> None:
        """Keep the current cuts."""
        self._assignment.may_move = False

    @using_shards()
    def restore_cuts(self, cuts: tuple[int, ...]) -> bool:
        """Return to the cuts of a checkpoint, and return whether the settings and the memory allow that."""
        return self._assignment.restore_cuts(cuts)

    def take_spans(self) -> list[Span]:
        """Return this rank's latest computations since the previous call."""
        return [self._spans.popleft() for _ in range(len(self._spans))]

    @using_shards()
    def finish_gradients(self) -> None:
        """Make the gradients of replicated parameters bitwise identical on all stages. A second call does nothing."""
        if self._has_new_gradients:
            self._has_new_gradients = False
            gradient_sums.copy_from_first_stage(self._replicated_parameters(), self._channel)

    @using_shards()
    def backward(
        self,
        loss_fn: Callable[[Any], Tensor],
        batch: Any,
        weight: Callable[[Any], Any] | None = None,
        scale: Callable[[Tensor], Tensor] | None = None,
    ) -> Tensor:
        """Accumulate the gradient of the batch's mean loss, by default under the 1F1B schedule.

        Args:
            loss_fn: Returns a micro-batch's mean loss. Only the last stage runs it to its end.
            batch: Tensors with one row per example, alone or in nested containers.
            weight: Counts the terms of a micro-batch's mean. The default counts rows.
            scale: Multiplies a loss by a constant before it is differentiated.

        Returns:
            The weighted mean of the losses, detached, unscaled and equal on all stages.

        Raises:
            ModelError: The model cannot be pipelined, or the loss is not such a mean.
            ScriptError: `loss_fn` does not call the model, or a weight is invalid.
        """
        work = Workload(loss_fn, trees.detach(batch), is_loss=True, weight=weight)
        plan = self._prepare(work, caller_of(loss_fn))
        if not plan.calls:
            raise ScriptError("loss_fn does not call the model's blocks", "call the model inside loss_fn")
        weights = [work.weigh(plan.batched, rows) for rows in work.parts]
        shares = [each / (sum(weights) or 1) for each in weights]
        # A mean of no tokens is NaN. FSDP needs every pass, so another micro-batch stands in with a share of 0.
        heaviest = work.parts[weights.index(max(weights))]
        work.parts = [rows if share else heaviest for rows, share in zip(work.parts, shares, strict=True)]

        def objective(index: int, loss: Tensor) -> Tensor:
            return loss * shares[index] if scale is None else scale(loss * shares[index])

        runner = self._runner(work, plan, objective)
        inputs = trees.differentiable(work.batch)
        with self.buffers.planned_pass(plan.changed_buffers, len(work.parts)):
            with self._summed_gradients(inputs):
                runner.run("gpipe" if self._parallel.schedule == "gpipe" else "1f1b")
            self._end_backward()
        mean = sum(loss.detach() * share for loss, share in zip(runner.results, shares, strict=False))
        micro_batches.continue_backward(batch, work.batch)
        return self._channel.broadcast(mean, runner.stages[-1].rank)

    @using_shards()
    def _enter(
        self, module: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Handle the script's call of the model or of a part of it."""
        work = Workload(lambda batch: forward(*batch[0], **batch[1]), trees.detach((args, kwargs)))
        has_cache = bool(huggingface.find_caches((args, kwargs)))
        if not torch.is_grad_enabled():
            self._mesh.check_in("a forward pass without gradients")
            plan = None if has_cache or kwargs.get("use_cache") else self._prepare_evaluation(work, module)
            if plan is None:
                if not huggingface.can_share_outputs():
                    huggingface.check_requested_outputs(module, kwargs)
                with self._interceptor.routed_to(functools.partial(_relay, self._channel)):
                    output = forward(*args, **kwargs)
                self.buffers.after_relayed_pass()
                return output
        elif has_cache:
            huggingface.reject_cache()
        else:
            plan = self._prepare(work, module, is_divided=module not in self._placement.units)
        if not plan.calls:
            return forward(*args, **kwargs)
        run = plain_loop.run_forward_on_last_stage if plan.has_self_contained_end else plain_loop.run_forward
        backward = functools.partial(self._plain_backward, work, module, plan)
        with self.buffers.planned_pass(plan.changed_buffers, len(work.parts)):
            return run(self._runner(work, plan), (args, kwargs), backward)

    def _runner(
        self, work: Workload, plan: Plan, objective: Callable[[int, Tensor], Tensor] | None = None
    ) -> StageRunner:
        record = self._spans.append if torch.is_grad_enabled() else lambda _: None
        arguments = work, plan, self._interceptor, self._channel, record, objective
        if self._overlap is None:
            return StageRunner(*arguments)
        return LinkStageRunner(self._overlap, list(self._replicated_parameters()), *arguments)

    def _prepare_evaluation(self, work: Workload, module: nn.Module) -> Plan | None:
        """Return a plan if joined machines can run this call in micro-batches, instead of relaying every output."""
        key = self._kind(work, module)
        is_padded = any(isinstance(each, nn.TransformerEncoder) for each in module.modules())  # with nested tensors
        if self._overlap is None or module in self._placement.units or is_padded or key in self._relayed:
            return None
        with contextlib.suppress(ModelError):
            if (plan := self._prepare(work, module)).has_self_contained_end:
                return plan
        self._relayed.add(key)
        return None

    def _kind(self, work: Workload, caller: object) -> Hashable:
        """Identify the calls that take the same path through the model."""
        modes = bytes([torch.is_grad_enabled(), *(module.training for module in self._placement.model.modules())])
        return caller, micro_batches.signature(work.batch), modes, huggingface.configured_outputs(self._placement.model)

    def _prepare(self, work: Workload, caller: object, is_divided: bool = True) -> Plan:
        """Return the plan for a pass that runs now."""
        plan = self._plan(work, caller, is_divided)
        if torch.is_grad_enabled():
            if self._assignment.settle(work, plan) and self._overlap is not None and isinstance(self._mesh, LinkMesh):
                self._assignment.spend_spare_memory(self._overlap, self._mesh)
            self._guard_parameters()
        self._micro_batches_run += len(work.parts)
        if plan.is_random:
            randomness.draw_seed()
        else:  # The script's stream stays that of one process. Dropout that is turned on later still gets new masks.
            work.seed += self._micro_batches_run
        return plan

    def _plan(self, work: Workload, caller: object, is_divided: bool) -> Plan:
        """Agree on the workload's micro-batches and seed. Return its plan, probing a new kind of call first."""
        if isinstance(caller, nn.Module):
            huggingface.check_requested_outputs(caller, work.batch[1])
        key = self._kind(work, caller)
        batched = set(micro_batches.batched_leaves(work.batch))
        usable = [has_parts for has_parts, plan in self._plans.get(key, {}).items() if batched.issuperset(plan.batched)]
        own = micro_batches.count_rows(work.batch), randomness.fingerprint(self._mesh.device), usable
        if self._overlap is None:
            calls = self._mesh.all_gather("a pipelined forward pass", own)
        else:  # The first stage starts without waiting, and each of the others checks its own call.
            calls = [self._mesh.broadcast(own, name="a pipelined forward pass"), *[own] * (self._mesh.size - 1)]
        rows, seeds, known = zip(*calls, strict=True)
        peers = self._mesh.ranks("pipeline")
        if len(sizes := {rows[peer] for peer in peers}) > 1:
            raise ScriptError(f"pipeline stages got batches of {sorted(sizes)} rows", "give all stages the same batch")
        # FSDP ranks gather weights for each micro-batch together, so they need the same number.
        count = max(1, min(self._micro_batches, *rows)) if is_divided else 1
        work.parts, work.seed = micro_batches.divide(own[0], count), seeds[peers[0]]
        if not all((count > 1) in each for each in known):
            plan = self._find_plan(work)
            self._plans.setdefault(key, {})[count > 1] = plan
        return self._plans[key][count > 1]

    def _find_plan(self, work: Workload) -> Plan:
        """Probe a new kind of call. If it fails with medium layers on one rank, replicate those, and probe again."""
        try:
            return self._probe.plan(work)
        except ModelError:
            if not (self._placement.medium_layers and torch.is_grad_enabled()):
                raise
        self._assignment.move(self._placement.replicate_medium_layers)
        self._plans.clear()
        return self._probe.plan(work)

    def _may_defer(self, weight: Tensor) -> bool:
        return weight in self._owned and len(weight._backward_hooks or ()) == 1

    def _guard_parameters(self) -> None:
        if self._overlap is not None:
            self._owned = set(self._placement.parameters(replicated=False).values())
        for name, parameter in self._placement.model.named_parameters():
            if parameter.requires_grad and parameter not in self._guarded:
                self._guarded[parameter] = parameter.register_hook(functools.partial(self._on_gradient, name))

    def _on_gradient(self, name: str, gradient: Tensor | None) -> None:
        """Reject a gradient that bypasses its unit's stage, because it comes from a loss that differs by rank."""
        holders = self.holders(name)
        if self._channel.rank not in holders or (len(holders) == 1 and not self._is_in_backward):
            raise outside_use_error(name)
        if not self._is_in_backward:
            self._await_end_of_backward()
        elif gradient is not None and self._overlap is not None and len(holders) == 1 and gradient.ndim == 2:
            self._overlap.weights.before_gradient(self._placement.model.get_parameter(name))

    def _await_end_of_backward(self, has_own_gradients: bool = True) -> None:
        """With `has_own_gradients`, each rank computes gradients of replicated parameters outside the schedule."""
        self._has_new_gradients |= has_own_gradients
        if (task := torch._C._current_graph_task_id()) != self._awaited_task:
            self._awaited_task = task
            torch.autograd.Variable._execution_engine.queue_callback(self._end_backward)

    def _end_backward(self) -> None:
        for callback in self.after_backward:
            callback()

    def _plain_backward(
        self, work: Workload, module: nn.Module, plan: Plan, inputs: list[Tensor]
    ) -> contextlib.AbstractContextManager[None]:
        if self._parallel.schedule == "1f1b" and module not in self._placement.units:
            raise ScriptError(
                'parallel.schedule = "1f1b" needs the loss of each micro-batch, which loss.backward() does not provide',
                'call worker.backward(loss_fn, batch), or use schedule = "gpipe"',
            )
        self._mesh.check_in("a pipelined backward pass")
        self._await_end_of_backward(not plan.has_self_contained_end)
        return self._summed_gradients(inputs)

    @contextlib.contextmanager
    def _summed_gradients(self, inputs: list[Tensor], sends_early: bool = False) -> Iterator[None]:
        self._is_in_backward = True
        try:
            with using_shards():
                leaves = [*self._replicated_parameters(), *inputs]
                is_unsharded = self._mesh.size == self._mesh.parallel.pipeline
                with (
                    postponed_hooks(self._placement.model.parameters() if is_unsharded else ()),
                    gradient_sums.summed_over_stages(leaves, self._channel, self._finish_weight_gradients, sends_early),
                ):
                    yield
        finally:
            self._is_in_backward = False
            if self._overlap is not None:
                self._overlap.weights.discard()

    def _finish_weight_gradients(self) -> None:
        if self._overlap is not None and not self._placement.sharers:
            start_s = time.time()
            self._overlap.weights.finish()
            self._spans.append(Span(self._channel.rank, self._channel.rank, -1, "weights", start_s, time.time()))

    def _replicated_parameters(self) -> list[nn.Parameter]:
        return [each for each in self._placement.parameters(replicated=True).values() if each.requires_grad]


def caller_of(loss_fn: Callable[..., Any]) -> object:
    """Identify a loss function, even if the script creates it anew for each batch."""
    function = loss_fn.func if isinstance(loss_fn, functools.partial) else loss_fn
    return getattr(function, "__code__", type(function))


def _relay(channel: Channel, invocation: Invocation) -> Any:
    """Run a unit without gradients on its owner, broadcast its output, and keep all side channels in step."""
    owner, device = invocation.unit.rank, channel.device
    if owner is None:
        return invocation.compute()
    caches = huggingface.find_caches((invocation.args, invocation.kwargs))
    message, collected = None, huggingface.collected_outputs()
    if owner == channel.rank:
        before, counts = randomness.fingerprint(device), {key: len(items) for key, items in collected.items()}
        output = invocation.compute()
        seed = None if randomness.fingerprint(device) == before else randomness.draw_seed()
        added = {key: items[counts[key] :] for key, items in collected.items()}
        message = output, seed, added, [huggingface.cache_lengths(cache) for cache in caches]
    output, seed, added, lengths = channel.broadcast(message, owner)
    if seed is not None:
        randomness.seed_torch(seed, device)
    if owner != channel.rank:
        for key, items in added.items():
            collected[key] += items
        if not added:
            huggingface.record_output(invocation, output)
        for cache, layers in zip(caches, lengths, strict=True):
            huggingface.mirror_cache(cache, layers, micro_batches.count_rows(output), device)
    return output
