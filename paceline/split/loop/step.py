"""What `optimizer.step()` does in a split worker, whose model is divided among several processes, called *ranks*.

Every rank runs the whole script, so all of them call `SplitStepper.step` together. Rank 0 is the *leader*. A step:

1. shares one `StepReport` from each rank to check that they agree;
2. finishes the gradients, of which each rank may so far have only a part;
3. makes the step of an unsplit worker, `Stepper.step`, in which the backend, called the *exchange*, applies them;
4. lets a pipeline act on the reports. All ranks have the same, so they decide alike.

Inside `with worker.accumulate():`, the script calls `step()` for every micro-batch. All but the last call only move
`.grad` into the optimizer's accumulation *window*.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from paceline.split.loop.agreement import ReplicatedTensors, compare_random_states
from paceline.split.loop.in_flight_batches import SplitInFlightBatches
from paceline.split.loop.same_inputs import DifferenceHandler
from paceline.split.loop.timeline import PipelineTimeline
from paceline.split.pipeline.reviews import StepFindings
from paceline.split.split_model import SplitModel
from paceline.store.events.memory_use import MemorySampler
from paceline.train.checks.local_gradients import LocalGradientCheck
from paceline.train.context import WorkerContext
from paceline.train.step import Stepper


class StepReport(msgspec.Struct, array_like=True):
    """What a rank tells the others at `optimizer.step()`. All checks of a step share this one message.

    Attributes:
        inputs: The hash of the model's first input, or 0 if this step does not compare it.
        is_skipped: Whether a loss scaler has skipped the step.
        has_gradients: A byte for each parameter. It saves `model.zero_grad()` a round trip in a pipeline.
        weight_sample: Hashes of weights that several ranks hold, if they are due for a comparison.
        memory: The memory use of a rank other than the leader, if it is due for the log.
        random_hashes: Hashes of the random generators after the previous step, if they are compared.
        findings: What the rank's pipeline stages have noticed.
    """

    inputs: int
    is_skipped: bool
    has_gradients: bytes
    weight_sample: Any
    memory: dict[str, Any] | None
    random_hashes: dict[str, str]
    findings: StepFindings


class SplitStepper(Stepper):
    """Makes the same step on all ranks, and checks that they agree.

    Attributes:
        windows: Inherited. Each optimizer's window, whose `weight` is 0 unless it holds accumulated gradients.
        is_in_accumulate: Inherited. Whether the script is inside `worker.accumulate()`, for any micro-batch.
        is_last_micro_batch: Inherited. Whether this step updates the model, as all do outside `worker.accumulate()`.
        count: Inherited. The steps so far.
        split: This rank's part of the model, which `prepare` sets. Its `mesh` connects the ranks, and its `whole` makes
            the script's parameters behave like unsplit ones.
    """

    split: SplitModel
    _in_flight: SplitInFlightBatches

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self.checks.local_gradients = SplitGradientCheck(self)
        self._replicated = ReplicatedTensors(context.job, context.rank)
        self._memory = MemorySampler()
        self._pipeline_log = PipelineTimeline(context.log)

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        """Step an optimizer on all ranks. If a loss scaler has `skipped` the step on one rank, all skip it."""
        reports = self._share(optimizer_index, self._report(skipped), StepReport)
        self._compare(reports)
        self.split.finish_gradients()
        self._update(optimizer_index, reports)
        self._review_stages(reports)

    def _report(self, skipped: bool) -> StepReport:
        """Return this rank's report on the current step."""
        split = self.split
        pipeline = split.pipeline
        random_hashes = self.checks.random_hashes
        self.checks.random_hashes = {}
        return StepReport(
            inputs=self._in_flight.model_calls.inputs,
            is_skipped=skipped,
            has_gradients=split.whole.own_gradients(),
            weight_sample=self._replicated.sample(split, self.count),
            memory=None if split.mesh.is_leader else self._memory.sample(self._context.meter.devices),
            random_hashes=random_hashes,
            findings=StepFindings() if pipeline is None else pipeline.take_findings(),
        )

    def _share[Report](self, optimizer_index: int, own: Report, kind: type[Report]) -> list[Report]:
        """Send this rank's report to the others, and return those of all ranks."""
        place = f"step() of optimizer {optimizer_index}" if optimizer_index else "optimizer.step()"
        # `pool` is the all-gather in which the ranks share their counts of batches and backward passes, and the reports
        # travel along. It raises an error if a rank is at another `place` in the script.
        return [msgspec.convert(each, kind) for each in self._in_flight.pool(place, extra=own)]

    def _compare(self, reports: Sequence[StepReport], on_difference: DifferenceHandler | None = None) -> None:
        """Record what the ranks have reported. If they disagree, call the handler, or warn or raise on all of them."""
        split = self.split
        with split.timing_overhead():
            if any(each.random_hashes for each in reports):
                compare_random_states(split.mesh, self._job, [each.random_hashes for each in reports])
            for rank, report in enumerate(reports):
                if report.memory and split.mesh.is_leader:  # Only the leader's log reaches the run folder.
                    self._context.log.write("memory", rank=rank, **report.memory)
            # The script must see a `.grad` of None only if no rank has a gradient for that parameter.
            split.whole.learn_gradients([each.has_gradients for each in reports])
            self._replicated.compare(split, self.count, [each.weight_sample for each in reports], on_difference)
            self._in_flight.model_calls.on_step([each.inputs for each in reports], self.count, on_difference)

    def _update(self, optimizer_index: int, reports: Sequence[StepReport]) -> None:
        """Apply the finished gradients, or move them into the window."""
        split = self.split
        self._pipeline_log.record(self.count, split.pipeline, split.mesh)
        split.share_config_changes()
        super().step(optimizer_index, skipped=any(each.is_skipped for each in reports))

    def _review_stages(self, reports: Sequence[StepReport]) -> None:
        """After the update, let a pipeline act on what its stages have noticed."""
        split = self.split
        if split.pipeline is not None:
            split.pipeline.after_step([each.findings for each in reports])
        if self.is_in_accumulate:
            # The window has taken the gradients out of `.grad`, so the reports' `has_gradients` are out of date.
            split.whole.forget_gradients()


class SplitGradientCheck(LocalGradientCheck):
    """Warns if the script edits a gradient before it is averaged with those of other workers.

    The base class compares gradients over time, but completing a split model's gradients changes them too. This class
    therefore asks the `bindings`. Each ties one of the script's parameter objects to this rank's `shard` of it, and
    records the script's own writes.
    """

    def __init__(self, stepper: SplitStepper) -> None:
        super().__init__(lambda: stepper.count, stepper.checks.report)
        self._stepper = stepper

    def record_gradients(self) -> None:
        """Start watching afresh. The base class calls this after a backward pass, and at a clipping call."""
        for binding in self._stepper.split.whole.bindings.values():
            binding.is_gradient_edited = False

    def edited_gradient(self, optimizer_index: int, is_scaled: bool) -> str | None:
        """Name a gradient of this optimizer that the script has written since then, if there is one."""
        trained = self._stepper.windows[optimizer_index].parameters
        for shard, binding in self._stepper.split.whole.bindings.items():
            if binding.is_gradient_edited and shard.name in trained:
                return shard.name
        return None
