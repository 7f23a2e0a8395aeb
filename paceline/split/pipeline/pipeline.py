"""Split a model into stages, and handle the script's calls into it."""

import contextlib
import functools
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from paceline.config.parallel import MICRO_BATCHES_PER_RANK, Parallel
from paceline.errors import ModelError, ScriptError
from paceline.model import trees
from paceline.model.passes import micro_batches
from paceline.model.passes.micro_batches import Workload
from paceline.protocol.findings import Finding
from paceline.split.link_mesh import LinkMesh
from paceline.split.pipeline import plain_loop
from paceline.split.pipeline.buffers import BufferCopies
from paceline.split.pipeline.link_stages import LinkStageRunner, StageQueue
from paceline.split.pipeline.plan import Plan
from paceline.split.pipeline.probe import Probe
from paceline.split.pipeline.reviews import NO_PARTS, CallReview, StepFindings
from paceline.split.pipeline.stage_assignment import StageAssignment, assign_first_cuts
from paceline.split.pipeline.stages import Span, StageRunner
from paceline.split.pipeline.weight_gradients import WeightGradients
from paceline.split.sharing import huggingface, randomness
from paceline.split.sharing.dataflow import fused_use_error
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.shared_model import Call, Scale, SharedModel, WayRunner
from paceline.split.sharing.snapshots import Snapshot
from paceline.split.whole.scope import using_shards
from paceline.utils.torch_private import backward_hooks

MAX_SPANS = 4096

LOSS = "loss"
"""The topic on which joined machines get the loss of `worker.backward`."""


class Pipeline(WayRunner):
    """Pipelines a model in place. All ranks must then call it with the same inputs, and all get the same output.

    Args:
        shared: The model. The caller places its blocks and routes its calls, unless it uses `as_only_way`.
        parallel: The settings.
        memory: The limits of joined machines.
        may_defer: Whether joined machines may defer weight gradients, which bypasses the hooks of loss scaling.

    Attributes:
        assignment: Moves the blocks between the ranks.
        buffers: Updates this rank's copies of the other stages' buffers.
        queue: The backward passes that a joined machine has yet to run.
        micro_batches: The parts into which a batch is divided.
    """

    def __init__(self, shared: SharedModel, parallel: Parallel, memory: MemoryPlan | None, may_defer: bool) -> None:
        self.shared = shared
        self._parallel = parallel
        self._mesh = shared.mesh
        self._channel = shared.channel
        self._placement = placement = shared.placement
        self.buffers = BufferCopies(placement, self._channel)
        self.queue: StageQueue | None = None
        self._spans: deque[Span] = deque(maxlen=MAX_SPANS)
        if isinstance(shared.mesh, LinkMesh):
            layers = [module for unit in placement.units.values() for module in unit.module.modules() if may_defer]
            weights = WeightGradients({each: shared.interceptor.own_class(each) for each in layers}, self._may_defer)
            self.queue = StageQueue(weights, self._record_weight_gradients)
        self._probe = Probe(shared)
        self.assignment = StageAssignment(shared, parallel, memory)
        self._owned: set[Tensor] = set()
        self._relayed: set[Hashable] = set()
        """The kinds of calls without gradients that cannot run in micro-batches."""
        self._reviews: dict[Hashable, CallReview] = {}
        self._review_of = WeakKeyDictionary[Workload, CallReview]()
        self._has_new_path = False
        self._plans: dict[Hashable, dict[bool, Plan]] = {}
        self._checked_kinds = WeakKeyDictionary[Workload, Hashable]()
        """What `check` has found for the pass that comes next. It saves a second walk over the modules."""
        self.micro_batches = parallel.micro_batches or MICRO_BATCHES_PER_RANK * parallel.pipeline

    @staticmethod
    def as_only_way(
        shared: SharedModel, parallel: Parallel, memory: MemoryPlan | None, may_defer: bool = True
    ) -> Pipeline:
        """Empty the other stages' parameters, and return the pipeline that gets all calls of the model.

        Raises:
            ModelError: The model has too few blocks, or does not fit `cuts` or the memory.
        """
        assign_first_cuts(shared.placement, parallel, memory)
        shared.placement.keeps_spares &= shared.spares.are_lasting or not parallel.cuts
        shared.placement.release_foreign_parameters(shared.channel.rank)
        pipeline = Pipeline(shared, parallel, memory, may_defer)
        shared.route_to(pipeline)
        pipeline.activate()
        return pipeline

    def activate(self) -> None:
        if self.queue is not None:
            self.shared.gradients.queue = self.queue
            self.queue.sums_weights = False

    def deactivate(self) -> None:
        """Keep the queue, because the backward passes of earlier calls may still come."""
        if self.queue is not None:
            self.queue.sums_weights = True

    @property
    def local_blocks(self) -> list[nn.Module]:
        """The blocks that this rank holds, except for an embedding that is tied to the head."""
        blocks = self._placement.blocks[1:] if self._placement.has_tied_ends else self._placement.blocks
        return list({unit.module: None for unit in blocks if unit.rank == self._channel.rank})

    @property
    def local_block_names(self) -> list[str]:
        """The names of the blocks that this rank runs, in order."""
        return [unit.name for unit in self._placement.blocks if unit.rank == self._channel.rank]

    def enable_balancing(self, on_moved: Callable[[], None]) -> None:
        """Let the first training pass move blocks by measured time, and call `on_moved` afterwards.

        Explicit cuts stay, and so do blocks that FSDP or tensor parallelism has split.
        """
        self.shared.moves.on_moved = on_moved
        self.assignment.may_move = not self._parallel.cuts and self._parallel.ranks == self._parallel.pipeline

    def disable_balancing(self) -> None:
        """Keep the current cuts."""
        self.assignment.may_move = False

    @using_shards()
    def restore_cuts(self, cuts: tuple[int, ...]) -> bool:
        """Return to the cuts of a checkpoint, and return whether the settings and the memory allow that."""
        return self.assignment.restore_cuts(cuts)

    def take_findings(self) -> StepFindings:
        """Return what this rank has noticed since the previous step."""
        findings = StepFindings(self._has_new_path, self.buffers.take_unforeseen_writes())
        self._has_new_path = False
        return findings

    def after_step(self, by_rank: Sequence[StepFindings]) -> None:
        """Act on all ranks' findings."""
        if any(each.has_new_path for each in by_rank):
            for review in self._reviews.values():
                review.follows_new_path = True
            self._mesh.closing_audits.run()  # The next step may not take that path again.
        self.buffers.after_step([by_rank[rank].buffers for rank in self._mesh.ranks("pipeline")])

    def take_spans(self) -> list[Span]:
        """Return this rank's latest computations since the previous call."""
        return [self._spans.popleft() for _ in range(len(self._spans))]

    def _record_weight_gradients(self, start_s: float, end_s: float) -> None:
        """Extend the span of the weight gradient just before, because a step has thousands."""
        spans = self._spans
        rank = self._channel.rank
        if spans and spans[-1].kind == "weights" and start_s - spans[-1].end_s < 1e-3:
            start_s = spans.pop().start_s
        spans.append(Span(rank, rank, -1, "weights", start_s, end_s))

    # The script's calls -----------------------------------------------------------------------------------------------

    def check(self, work: Workload, caller: object) -> None:
        kind = self.shared.kind(work, caller)
        if kind in self._plans:
            self._checked_kinds[work] = kind
        else:
            self.find_plan(work, caller)

    def find_plan(self, work: Workload, caller: object) -> Plan:
        """Raise ModelError unless the current stages and micro-batches keep the result."""
        return self._plan(work, self._kind(work, caller), caller not in self._placement.units)

    def run_loss(self, work: Workload, caller: object, scale: Scale) -> Tensor:
        """By default, this follows the 1F1B schedule."""
        gradients = self.shared.gradients
        plan = self._prepare(work, caller)
        if not plan.calls:
            raise ScriptError("loss_fn does not call the model's blocks", "call the model inside loss_fn")
        weights = [work.weigh(plan.batched, rows) for rows in work.parts]
        shares = [each / (sum(weights) or 1) for each in weights]
        # A mean of no tokens is NaN. FSDP needs every pass, so another micro-batch stands in with a share of 0.
        heaviest = work.parts[weights.index(max(weights))]
        work.parts = [rows if share else heaviest for rows, share in zip(work.parts, shares, strict=True)]

        def objective(index: int, loss: Tensor) -> Tensor:
            return scale(loss * shares[index])

        runner = self._runner(work, plan, objective)
        channel = self._channel
        source = plan.stages()[-1].rank
        with gradients.timed(), self.buffers.planned_pass(plan, len(work.parts)):
            before = self._snapshot(self.shared.model)
            with self._backward_pass(runner, before, trees.differentiable(work.batch)):
                runner.run("gpipe" if self._parallel.schedule == "gpipe" else "1f1b")
                mean = sum(loss.detach() * share for loss, share in zip(runner.results, shares, strict=False))
                if isinstance(channel, LinkChannel) and source == channel.rank:  # before the backward tasks
                    channel.spread(mean, LOSS)
                    return torch.as_tensor(mean)
        loss: Tensor = (
            channel.receive(source, LOSS) if isinstance(channel, LinkChannel) else channel.broadcast(mean, source)
        )
        return loss

    def forward(self, call: Call) -> Any:
        if self.shared.own_inputs.differ(call):
            return self.shared.own_inputs.for_each_rank(call, self._forward)
        return self._forward(call)

    def _forward(self, call: Call) -> Any:
        shared = self.shared
        work = call.work
        module = call.module
        (args, kwargs) = call.arguments
        if not torch.is_grad_enabled():
            self._mesh.check_in("a forward pass without gradients")
            shared.gradients.drain()
            plan = None if call.fills_cache else self._prepare_evaluation(work, module)
            if plan is None:
                if not huggingface.can_share_outputs():
                    huggingface.check_requested_outputs(module, kwargs)
                with shared.interceptor.routed_to(functools.partial(_relay, self._channel)):
                    output = call.forward(*args, **kwargs)
                self.buffers.after_relayed_pass()
                return output
        elif call.has_cache:
            huggingface.reject_cache()
        else:
            plan = self._prepare(work, module, is_divided=module not in self._placement.units)
        if not plan.calls:
            return call.forward(*args, **kwargs)
        runner = self._runner(work, plan)
        before = self._snapshot(module) if call.is_training else None
        backward = functools.partial(self._plain_backward, runner, module, before)
        with shared.gradients.timed(call.is_training), self.buffers.planned_pass(plan, len(work.parts)):
            if not plan.has_self_contained_end:
                return plain_loop.run_forward(runner, call.arguments, backward)
            forecast = shared.forecasts.of(id(plan), module, before or object())
            return plain_loop.run_forward_on_last_stage(shared, runner, call, forecast, backward)

    def _snapshot(self, module: nn.Module) -> Snapshot | None:
        """Return the model's state before a pass, unless this step is expected to have a single pass."""
        gradients = self.shared.gradients
        is_accumulated = gradients.can_wait and (gradients.passes or gradients.expected_passes > 1)
        return self.shared.snapshots.current(module) if is_accumulated else None

    def _runner(
        self, work: Workload, plan: Plan, objective: Callable[[int, Tensor], Tensor] | None = None
    ) -> StageRunner:
        shared = self.shared
        is_training = torch.is_grad_enabled()
        if is_training and objective is None:
            shared.open_passes.add(work)
        if is_training and shared.gradients.may_wait:  # The script may overwrite them before the backward pass.
            work.batch = trees.map_tensors(lambda each: each if each.requires_grad else each.clone(), work.batch)
        record = self._spans.append if is_training else lambda _: None
        arguments = shared, work, plan, record, objective
        runner = StageRunner(*arguments) if self.queue is None else LinkStageRunner(self.queue, *arguments)
        runner.graphs = shared.stage_graphs
        runner.around_backward = self.buffers.backward_task
        return runner

    @contextlib.contextmanager
    def _plain_backward(
        self, runner: StageRunner, module: nn.Module, before: Snapshot | None, inputs: list[Tensor]
    ) -> Iterator[None]:
        if self._parallel.schedule == "1f1b" and module not in self._placement.units:
            raise ScriptError(
                'parallel.schedule = "1f1b" needs the loss of each micro-batch, which loss.backward() does not provide',
                'call worker.backward(loss_fn, batch), or use schedule = "gpipe"',
            )
        self._mesh.check_in("a pipelined backward pass")
        with self._backward_pass(runner, before, inputs, not runner.plan.has_self_contained_end):
            yield
        self.shared.open_passes.discard(runner.work)

    @contextlib.contextmanager
    def _backward_pass(
        self,
        runner: StageRunner,
        before: Snapshot | None,
        inputs: list[Tensor],
        has_common_gradients: bool = False,
    ) -> Iterator[None]:
        """Leave the backward tasks in the queue, unless the script could change what they read."""

        def find_snapshot() -> Snapshot | None:
            # If the forward pass has changed the model, a checkpoint will too, and must not do so on a copy.
            return before if before is not None and before.is_current else None

        gradients = self.shared.gradients
        queue = self.queue
        plan = runner.plan
        if queue is not None and queue.plan is not None and _units(queue.plan) != _units(plan):
            gradients.settle()  # Other stages might add to the same gradient, in an order that depends on timing.
        with gradients.backward_pass(inputs, has_common_gradients) as may_wait:
            if queue is not None:
                queue.plan = plan
            yield
            review = self._review_of[runner.work]
            self._has_new_path |= review.take_paths(runner.paths)
            # Only the first rank's attributes count before a pass, and a later stage may have changed its own.
            self._has_new_path |= self._channel.rank > 0 and review.wants_audit
            may_wait &= before is not None and len(runner.stages) > 1
            if not (may_wait and isinstance(runner, LinkStageRunner) and runner.try_to_delay(find_snapshot)):
                gradients.drain()

    def _prepare_evaluation(self, work: Workload, module: nn.Module) -> Plan | None:
        """Return a plan if joined machines can run this call in micro-batches, instead of relaying every output."""
        key = self.shared.kind(work, module)
        is_padded = any(isinstance(each, nn.TransformerEncoder) for each in module.modules())  # with nested tensors
        if self.queue is None or module in self._placement.units or is_padded or key in self._relayed:
            return None
        with contextlib.suppress(ModelError):
            if (plan := self._prepare(work, module)).has_self_contained_end:
                return plan
        self._relayed.add(key)
        return None

    def _prepare(self, work: Workload, caller: object, is_divided: bool = True) -> Plan:
        """Return the plan for a pass that runs now."""
        key = self._kind(work, caller)
        plan = self._avoid_flaw(work, key, self._plan(work, key, is_divided), is_divided)
        if torch.is_grad_enabled():
            plan = self._avoid_flaw(work, key, self._review(work, key, plan, is_divided), is_divided)
            if self.assignment.settle(work, plan) and self.queue is not None and isinstance(self._mesh, LinkMesh):
                self.assignment.spend_spare_memory(self.queue, self._mesh)
            self.shared.gradients.before_forward()
            if self.queue is not None and not self.shared.gradients.passes:
                is_overlapped = len(plan.stages()) > 1  # A single stage never waits.
                self._owned = set(self._placement.parameters(replicated=False).values() if is_overlapped else ())
        elif len(work.parts) > 1:
            plan = self._plans[key][True] = self._reviews[key].before_evaluation(work, plan)
            plan = self._avoid_flaw(work, key, plan, is_divided)
        self.shared.moves.before_staged_pass()
        self.shared.micro_batches_run += len(work.parts)
        if plan.is_random:
            randomness.draw_seed()
        else:  # The script's stream stays that of one process. Dropout that is turned on later still gets new masks.
            work.seed += self.shared.micro_batches_run
        return plan

    def _avoid_flaw(self, work: Workload, key: Hashable, plan: Plan, is_divided: bool) -> Plan:
        """Return a plan whose side effects are those of one process. Raises CheckFailed if a pipeline has none."""
        flaw = plan.flaw
        if flaw is None:
            return plan
        # Without micro-batches, the stages take turns. One machine is as fast, and its script sees every side effect.
        run = self._mesh.circumstances
        may_go_alone = run.may_restart and run.fits_alone and len(plan.stages()) > 1
        if may_go_alone or not flaw.is_within_stage:
            self._mesh.on_wrong_step(flaw.cause, flaw.fix)
        if len(work.parts) == 1:
            return plan
        self._mesh.on_finding(Finding(f"{NO_PARTS}: {flaw.cause}", flaw.fix, last_right_step=None))
        self._reviews[key].allows_parts = False
        return self._plan(work, key, is_divided)

    def _review(self, work: Workload, key: Hashable, plan: Plan, is_divided: bool) -> Plan:
        """Return the plan for a training pass, after the checks that are due."""
        review = self._review_of[work] = self._reviews[key]
        if not plan.calls or self._parallel.ranks > self._parallel.pipeline:  # FSDP would reduce an audit's gradients.
            return plan
        if (checked := review.before_pass(work, plan)) is None:
            self.buffers.expect_any_change()
            for other in set(self._reviews.values()) - {review}:  # An evaluation runs the same code, for example.
                other.on_change()
            return self._plan(work, key, is_divided)
        self._plans[key][len(work.parts) > 1] = checked
        return checked

    def _kind(self, work: Workload, caller: object) -> Hashable:
        if isinstance(caller, nn.Module):
            huggingface.check_requested_outputs(caller, work.batch[1])
        return self._checked_kinds.pop(work, None) or self.shared.kind(work, caller)

    def _plan(self, work: Workload, key: Hashable, is_divided: bool) -> Plan:
        """Agree on the workload's micro-batches and seed. Return its plan, probing a new kind of call first."""
        if key not in self._reviews:
            self._reviews[key] = CallReview(self.shared, self._probe)
        review = self._reviews[key]
        batched = set(micro_batches.batched_leaves(work.batch))
        usable = [has_parts for has_parts, plan in self._plans.get(key, {}).items() if batched.issuperset(plan.batched)]
        size = micro_batches.count_rows(work.batch)
        own = (
            size,
            randomness.fingerprint(self._mesh.device),
            usable,
            review.is_affordable,
            review.take_new_hooks() or review.wants_audit,
        )
        if self.queue is None:
            calls = self._mesh.all_gather("a pipelined forward pass", own)
        else:  # The first stage starts without waiting, and each of the others checks its own call.
            calls = [self._mesh.broadcast(own, name="a pipelined forward pass"), *[own] * (self._mesh.size - 1)]
        rows, seeds, known, have_time, have_changed = zip(*calls, strict=True)
        review.has_time = have_time[0]
        if have_changed[0]:
            review.on_change()
        peers = self._mesh.ranks("pipeline")
        if len(sizes := {rows[peer] for peer in peers}) > 1:
            raise ScriptError(f"pipeline stages got batches of {sorted(sizes)} rows", "give all stages the same batch")
        # FSDP ranks gather weights for each micro-batch together, so they need the same number.
        count = max(1, min(self.micro_batches, *rows)) if is_divided and review.allows_parts else 1
        work.parts = micro_batches.divide(size, count)
        work.seed = seeds[peers[0]]
        if not all((count > 1) in each for each in known):
            began_s = time.monotonic()
            with self.shared.gradients.paused():
                plan = self._probe_call(work)
            if not torch.is_grad_enabled():  # Its audits repeat the probe, and must find that much time in the budget.
                review.on_audit(time.monotonic() - began_s, is_scheduled=False)
            self._plans.setdefault(key, {})[count > 1] = plan
        return self._plans[key][count > 1]

    def _probe_call(self, work: Workload) -> Plan:
        """Probe a new kind of call. If it fails with some layers on one rank, replicate those, and probe again."""
        try:
            return self._probe.plan(work)
        except ModelError as error:
            layers = self._fused_layers(error) or self._placement.medium_layers
            if not (layers and torch.is_grad_enabled()):
                raise
        self.shared.gradients.settle()
        self.shared.moves.move(functools.partial(self._placement.replicate, layers))
        self._plans.clear()
        self._mesh.closing_audits.clear()
        return self._probe_call(work)

    def _fused_layers(self, error: ModelError) -> list[nn.Module]:
        """Return the layers whose weight a fused loss has read on machines. The ranks share only an error's text."""
        if isinstance(self._channel, LinkChannel):
            for name, weight in self._placement.parameters(replicated=False).items():
                if error.what == fused_use_error(name).what:
                    return self._placement.outer_layers_with(weight)
        return []

    def _may_defer(self, weight: Tensor) -> bool:
        return weight in self._owned and len(backward_hooks(weight) or ()) == 1


def _units(plan: Plan) -> list[object]:
    return [call.unit for call in plan.calls]


def _relay(channel: Channel, invocation: Invocation) -> Any:
    """Run a unit without gradients on its owner, broadcast its output, and keep all side channels in step."""
    owner = invocation.unit.rank
    device = channel.device
    if owner is None:
        return invocation.compute()
    caches = huggingface.find_caches((invocation.args, invocation.kwargs))
    message = None
    collected = huggingface.collected_outputs()
    if owner == channel.rank:
        before = randomness.fingerprint(device)
        counts = {key: len(items) for key, items in collected.items()}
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
