"""Plan a pipeline from trial passes over a few rows, and check that micro-batches do not change the result."""

import contextlib
import functools
import gc
import math
import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.errors import ModelError, PacelineError
from paceline.model import trees
from paceline.model.float32 import full_precision
from paceline.model.passes.micro_batches import Workload, batched_choices, sizes_of, take_rows, versions_of
from paceline.model.passes.model_state import ModelState
from paceline.model.passes.script_code import is_script
from paceline.model.passes.trials import Changes, trial_pass, undone
from paceline.split.mesh import RankMesh
from paceline.split.pass_observer import PassObserver
from paceline.split.pipeline.plan import WHOLE_BATCHES, Call, Flaw, Plan, StageFinished
from paceline.split.sharing import capture_wrappers, comparison, huggingface
from paceline.split.sharing.dataflow import END, WITHOUT_STAGES, Dataflow, Source, side_channel_error
from paceline.split.sharing.interception import Invocation
from paceline.split.sharing.messages import Channel, LinkChannel, encode
from paceline.split.sharing.outputs import can_send
from paceline.split.sharing.placement import Placement, Unit
from paceline.split.sharing.shared_model import SharedModel
from paceline.utils.torch_private import disable_current_modes, forward_hooks

TRIAL_FAILED = "the model failed on a trial micro-batch"


EMPTY_TENSOR = re.compile(r"tensor \w \(0\)|size 0\b|\[0\]")
"""How PyTorch's errors mention a tensor without elements."""


SAMPLE_ROWS = 2
"""The size of a trial micro-batch in the plain loop."""

NOISE = 0.25
"""With nondeterministic kernels, a number that a pass only overwrites may vary by this share of its first change."""

LATE_PARAMETERS = Flaw(
    "forward() creates parameters inside the blocks, and only their own pipeline stage would have them",
    "call the model once before creating the optimizer",
)

Numbers = dict[tuple[str, int], float]


class Probe:
    """Runs trial passes without gradients. All ranks of the worker take part, and all raise the same ModelError.

    Between hosts, each rank runs the whole model with its spare weights, so that no activations travel.
    """

    def __init__(self, shared: SharedModel) -> None:
        self._placement = shared.placement
        self._interceptor = shared.interceptor
        self._channel = shared.channel
        self._consensus = _Consensus(shared.mesh)

    def plan(self, work: Workload) -> Plan:
        """Return a verified plan. An input that has the batch's length by chance, such as a mask, is left whole."""
        candidates = batched_choices(work.batch)
        attempts = max(self._channel.mesh.all_gather("pipeline probe", len(candidates)))
        errors = []
        for attempt in range(attempts if len(work.parts) > 1 else 1):
            try:
                with self._consensus.shared_errors(), undone(self._placement.model, work.function) as reset:
                    return self._plan(work, candidates[attempt % len(candidates)], reset)
            except ModelError as error:
                errors.append(error)
        if len(work.parts) > 1 and errors[0].what.startswith(TRIAL_FAILED):
            if "more than 1 value per channel" in errors[0].what:
                raise ModelError("batch norm in training mode needs the whole batch, not micro-batches", WHOLE_BATCHES)
            rows = "If some inputs do not have one row for each example, as with the images of a vision-language batch"
            raise ModelError(errors[0].what, f"{errors[0].fix}. {rows}, {WHOLE_BATCHES}") from errors[0].__cause__
        raise errors[0]

    def _plan(self, work: Workload, batched: list[int], reset: Callable[[], None]) -> Plan:
        samples = _choose_samples(work, batched)
        all_rows = slice(samples[0].start, samples[-1].stop)
        state = ModelState(self._placement.model, [work.function])
        numbers = state.read_numbers()
        whole = self._run(work, batched, all_rows)
        plan = self._merge(whole.flow, batched, must_share_draws=len(samples) > 1 and not work.is_loss)
        if not plan.calls:
            return plan
        whole.outputs = [call.prune(output, END) for call, output in zip(plan.calls, whole.outputs, strict=False)]
        norms = comparison.weight_norms(
            self._placement.model
        )  # A first pass may clamp or round them, as the real one will.
        traces = self._channel.mesh.all_gather("pipeline outputs", (whole.is_self_contained(), whole.changes.buffers))
        plan.has_self_contained_end = all(is_self_contained for is_self_contained, _ in traces)
        plan.changed_buffers = tuple({name: None for _, names in traces for name in names})
        counter = self._find_counter(state, numbers, functools.partial(self._run, work, batched, all_rows))
        flaws = self._channel.mesh.all_gather("pipeline side effects", whole.flaw, Flaw | None)
        plan.flaw = next(filter(None, flaws), counter)
        if len(samples) > 1:  # The micro-batches start from the same state as the whole batch.
            reset()
        parts = []
        for rows in samples:
            parts.append(self._run(work, batched, rows, stop=None if work.is_loss else len(plan.calls)))
            check_buffers(self._placement, parts[-1].changes.buffers, len(samples))
            if parts[-1].flow.units != whole.flow.units:
                raise changed_path_error()
        comparison.check_weights(self._placement.model, norms)
        if len(samples) > 1:
            self._compare(work, plan, whole, parts, samples)
        return plan

    def _compare(self, work: Workload, plan: Plan, whole: _Trial, parts: list[_Trial], samples: list[slice]) -> None:
        """Raise ModelError unless the micro-batches give the loss or the outputs of the whole batch."""
        self._consensus.check()
        flags = whole.flow.is_repeatable, comparison.is_coarse(whole.flow, self._channel.device)
        repeatable, coarse = zip(*self._channel.mesh.all_gather("pipeline tolerance", flags), strict=True)
        plan.is_repeatable = all(repeatable)
        tolerance = comparison.tolerance(any(coarse), work.is_loss) if plan.is_repeatable else math.inf
        if work.is_loss:
            weights = [work.weigh(plan.batched, rows) for rows in samples]
            comparison.compare_losses(whole.loss, [part.loss for part in parts], weights, tolerance)
        else:
            for index, call in enumerate(plan.calls):
                _compare_outputs(call, whole.outputs[index], [part.outputs[index] for part in parts], tolerance)

    def _find_counter(self, state: ModelState, before: Numbers, repeat: Callable[[], object]) -> Flaw | None:
        """Find a number that the latest trial has changed, and that the same rows change once more."""
        mesh = self._channel.mesh
        first = state.read_numbers()
        steps = {place: abs(value - before.get(place, 0.0)) for place, value in first.items()}
        steps = {place: step for place, step in steps.items() if step > 0}
        if not any(mesh.all_gather("pipeline counters", bool(steps))):
            return None
        repeat()
        self._consensus.check()
        second = state.read_numbers()
        further = [each for each, step in steps.items() if abs(second.get(each, math.nan) - first[each]) > NOISE * step]
        staged = [unit.module for unit in self._placement.units.values() if unit.rank is not None]
        tables = {id(vars(each)) for module in staged for each in module.modules()}
        by_rank = mesh.all_gather("pipeline counters", [(table in tables, name) for name, table in further])
        counters = [each for own in by_rank for each in own]
        if not counters:
            return None
        is_within_stage, name = min(counters)
        cause = f"forward() updates `{name}` in every call, and a pipeline runs parts of it several times"
        return Flaw(cause, "update it in the training loop", is_within_stage)

    def _run(self, work: Workload, batched: list[int], rows: slice, stop: int | None = None) -> _Trial:
        # In the plain loop, a number drawn once per batch would be drawn once per micro-batch. Make that visible.
        scalar_draw = 0.25 if rows.start and not work.is_loss else 0.75
        flow = Dataflow(self._placement.parameters(replicated=False), scalar_draw)
        trial = _Trial(
            flow, self._channel, self._consensus, stop, keeps_outputs=not work.is_loss and len(work.parts) > 1
        )
        if self._placement.keeps_spares and self._placement.spares.are_lasting:
            trial.borrow = self._placement.borrowed
        model = self._placement.model
        device = self._channel.device
        with (
            trial_pass(model, device, carries_over=True) as trial.changes,
            full_precision(device),
            self._interceptor.routed_to(trial),
            capture_wrappers.removed_afterwards(self._interceptor.modules),
            contextlib.suppress(StageFinished),
        ):
            trial.run(work.function, take_rows(work.batch, batched, rows), work.is_loss)
        trial.check_outputs_released()
        trial.flaw = LATE_PARAMETERS if self._placement.has_built_parameters(trial.changes.built) else None
        trial.flaw = trial.flaw or trial.find_collecting_hook()
        return trial

    def _merge(self, flow: Dataflow, batched: list[int], must_share_draws: bool) -> Plan:
        """Combine the ranks' observations, because each sees only the inside of its own units."""
        self._consensus.check()
        calls = [Call(unit, collected=keys) for unit, keys in zip(flow.units, flow.collected, strict=True)]
        plan = Plan(calls, batched, is_random=False)
        reads: set[tuple[Source, int]] = set()
        own = (flow.reads, flow.mutated, flow.is_random)
        kind = tuple[set[tuple[Source, int]], set[int], bool]
        for seen, mutated, is_random in self._channel.mesh.all_gather("pipeline dataflow", own, kind):
            reads |= seen
            plan.is_random |= is_random
            for index in mutated:
                plan.calls[index].is_mutated = True
        for source, reader in sorted(reads):
            if source.kind == "output":
                plan.calls[source.call].last_readers[source.leaf] = reader
            elif must_share_draws and reader != END and (source, END) in reads:
                raise ModelError(
                    f"forward() draws random numbers that both {flow.units[reader].name} and the code after the last "
                    "block use, but a pipeline runs these parts separately",
                    "draw them in the loop and pass them in, use nn.Dropout, or call worker.backward(loss_fn, batch)",
                )
        return plan


def check_buffers(placement: Placement, changed: Sequence[str], micro_batches: int) -> None:
    """Raise ModelError if a pass that changes these buffers runs more than once for a batch."""
    for name in changed:
        what = f"the forward pass updates the buffer {name}, as batch norm does in training mode"
        fix = (
            "update it in the training loop, replace batch norm by GroupNorm or freeze it with eval(), freeze "
            "quantization observers with disable_observer(), or"
        )
        if len(placement.holders(name)) > 1:
            raise ModelError(f"{what}, and pipeline stages would repeat the update", f"{fix} {WITHOUT_STAGES}")
        if micro_batches > 1:
            raise ModelError(f"{what}, so micro-batches would change the result", f"{fix} {WHOLE_BATCHES}")


class _Trial:
    """One observed pass, in which every rank receives every unit's output, or computes it if `borrow` is set."""

    def __init__(
        self, flow: Dataflow, channel: Channel, consensus: _Consensus, stop: int | None, keeps_outputs: bool
    ) -> None:
        self.flow = flow
        self.outputs: list[Any] = []
        self.changes = Changes()
        self.flaw: Flaw | None = None
        self.loss = comparison.Loss(math.nan, [])
        self._channel = channel
        self._consensus = consensus
        self._stop = stop
        self._keeps_outputs = keeps_outputs
        self.borrow: Callable[[Unit, torch.device], contextlib.AbstractContextManager[None]] | None = None
        self._owner = 0
        self._is_sendable = False
        self._hooked_outputs: list[tuple[str, weakref.ref[Any]]] = []

    def run(self, function: Callable[[Any], Any], batch: Any, is_loss: bool) -> None:
        versions = versions_of(batch)
        observer = PassObserver()
        with self.flow, observer if is_loss else contextlib.nullcontext():
            result = function(batch)
        has_links = isinstance(self._channel, LinkChannel)  # Only joined machines send a model's output.
        self._is_sendable = has_links and not is_loss and versions_of(batch) == versions and can_send(result)
        if is_loss:
            if not isinstance(result, Tensor) or result.numel() != 1:
                found = f"shape {tuple(result.shape)}" if isinstance(result, Tensor) else type(result).__name__
                raise ModelError(f"loss_fn returned {found}", "return the mean loss as a tensor with one element")
            self.loss = comparison.Loss(float(result), observer.copied_terms(result))
        # The result may be an object of any class, such as a distribution.
        caches = huggingface.find_caches
        attributes = [getattr(leaf, "__dict__", None) for leaf in trees.leaves(result) if not caches(leaf)]
        self.flow.read(self.flow.sources(trees.tensors((result, attributes))), END)

    def __call__(self, invocation: Invocation) -> Any:
        unit = invocation.unit
        flow = self.flow
        output = None
        flow.units.append(unit)
        flow.collected.append(frozenset(huggingface.collected_outputs()))
        self._owner = self._owner if unit.rank is None else unit.rank
        if self._owner == self._channel.rank or self.borrow is not None:
            with (
                self._with_weights(unit),
                flow.inside_unit((invocation.args, invocation.kwargs)),
                huggingface.without_recording(unit.module),
            ):
                computed = invocation.compute()
                encode(computed, [])  # An unsupported output must fail before the other ranks wait for it.
                output = trees.map_tensors(Tensor.clone, computed)
            if forward_hooks(unit.module):
                self._hooked_outputs += [(unit.name, weakref.ref(each)) for each in flow.internal_storages(computed)]
            del computed
            torch.clear_autocast_cache()  # It would keep a copy of every borrowed weight.
        with disable_current_modes():
            if self.borrow is None:
                self._consensus.check(unit.name)
                output = self._channel.broadcast(output, self._owner)
            if self._keeps_outputs:
                self.outputs.append(trees.map_tensors(Tensor.clone, output))
        flow.label_output(output)
        huggingface.record_output(invocation, output)
        if len(flow.units) == self._stop:
            raise StageFinished
        return output

    @contextlib.contextmanager
    def _with_weights(self, unit: Unit) -> Iterator[None]:
        """Borrow and return the weights unobserved, since that would count as a use outside the unit."""
        stack = contextlib.ExitStack()
        with disable_current_modes():
            stack.enter_context(self.borrow(unit, self._channel.device) if self.borrow else contextlib.nullcontext())
        try:
            yield
        finally:
            with disable_current_modes():
                stack.close()

    def is_self_contained(self) -> bool:
        """Return whether the pass has left no trace but its result, which could be sent."""
        if not self._is_sendable or self.changes.buffers or self.flow.last_value_read == len(self.flow.units):
            return False
        return not self.flow.has_live_results()

    def check_outputs_released(self) -> None:
        """Raise ModelError if a hook has stored a unit's output, of which it would see only micro-batches."""
        if any(reference() is not None for _, reference in self._hooked_outputs):
            gc.collect()
        for name, reference in self._hooked_outputs:
            if reference() is not None:
                raise side_channel_error(name)

    def find_collecting_hook(self) -> Flaw | None:
        """Find a hook of the script inside a unit that keeps a tensor."""
        hooked = {index for index, unit in enumerate(self.flow.units) if _has_script_hook(unit.module)}
        if hooked and hooked & self.flow.calls_with_live_tensors():
            gc.collect()
        if not (hooked and (found := hooked & self.flow.calls_with_live_tensors())):
            return None
        name = self.flow.units[min(found)].name
        cause = f"a hook inside {name} keeps a tensor, which only one pipeline stage would have, and only in parts"
        return Flaw(cause, "return that tensor from forward(), or remove the hook")


def _has_script_hook(module: nn.Module) -> bool:
    hooks = [hook for each in module.modules() for hook in forward_hooks(each).values()]
    return any(is_script(getattr(hook, "__module__", None) or "") for hook in hooks)


class _Consensus:
    """Spreads one rank's error to all, which meet in `check` before every other collective."""

    def __init__(self, mesh: RankMesh) -> None:
        self._mesh = mesh
        self._is_shared = False

    @contextlib.contextmanager
    def shared_errors(self) -> Iterator[None]:
        self._is_shared = False
        try:
            yield
        except Exception as error:
            if self._is_shared:
                raise
            self.check(error=error)
        self.check()

    def check(self, position: str = "", error: Exception | None = None) -> None:
        """Raise ModelError if a rank has failed or is at another position. A diagnosis outranks its symptoms."""
        report = None
        if isinstance(error, PacelineError):
            report = 0, error.what, error.fix
        elif error is not None:
            what = f"{TRIAL_FAILED} with {type(error).__name__}: {error}"
            fix = "if it works in one process, give inputs the batch dimension first, and return tensors from blocks"
            report = 1, what, f"{fix} instead of collecting them"
            if EMPTY_TENSOR.search(str(error)):
                fix = (
                    "forward() probably uses a layer's weights without calling it, and they are empty in other stages. "
                    "Do that in the training loop, where parameters are whole"
                )
                report = 1, what, fix
        positions, reports = zip(*self._mesh.all_gather("pipeline trial", (position, report)), strict=True)
        if any(reports) or len(set(positions)) > 1:
            self._is_shared = True
            raise (ModelError(*min(filter(None, reports))[1:]) if any(reports) else changed_path_error()) from error


def changed_path_error() -> ModelError:
    return ModelError(
        "the path through the model's blocks depends on the data or on chance, which a pipeline cannot follow",
        "move the decision into the block, select it with a bool argument of forward(), or use `fsdp`",
    )


def _choose_samples(work: Workload, batched: list[int]) -> list[slice]:
    """Return two adjacent trial micro-batches, or the batch itself if it is not divided."""
    if len(work.parts) == 1:
        return work.parts
    if work.is_loss:
        first = next((index for index, rows in enumerate(work.parts[:-1]) if work.weigh(batched, rows)), -2)
        return work.parts[first:][:2]
    return small_samples(work)


def small_samples(work: Workload) -> list[slice]:
    """Return two adjacent ranges of a few rows, which are no larger than the first two micro-batches."""
    first, second = (min(SAMPLE_ROWS, each) for each in sizes_of(work.parts[:2]))
    return [slice(0, first), slice(first, first + second)]


def _compare_outputs(call: Call, whole: Any, parts: Sequence[Any], tolerance: float) -> None:
    """Find the batch dimensions of a call's output, and check the leaves that the end of the forward pass needs."""
    for index, (leaf, part) in enumerate(zip(trees.leaves(whole), trees.leaves(parts[0]), strict=True)):
        if isinstance(leaf, Tensor | trees.Placeholder):
            for dim, (size, smaller) in enumerate(zip(leaf.shape, part.shape, strict=True)):
                if size != smaller:
                    call.batch_dims[index] = dim
    joined = call.join([call.prune(part, END) for part in parts])
    for expected, found in zip(trees.leaves(whole), trees.leaves(joined), strict=True):
        if not isinstance(found, trees.Placeholder) and not comparison.is_close(expected, found, tolerance):
            raise ModelError(
                f"the output of {call.unit.name} changes when the batch is divided into micro-batches",
                f"give inputs the batch dimension first and keep examples independent, or {WHOLE_BATCHES}",
            )
