"""What `optimizer.step()` does in a split worker, whose model is divided among several processes, called *ranks*.

Every rank runs the whole script, so all of them call `SplitStepper.step` together. Rank 0 is the *leader*. A step:

1. shares one `StepReport` from each rank to check that they agree, and finishes the gradients, of which each rank may
   so far have only a part. These two come in either order;
2. makes the step of an unsplit worker, `Stepper.step`, in which the backend, called the *exchange*, applies them;
3. lets the parts of the model that tune themselves act on the reports. All ranks have the same, so they decide alike.

Before it applies the gradients, the exchange needs each rank's `Inspection`: a hash of its hyperparameters, and the
name of any gradient that is not finite. That takes a second round trip, unless the inspection travels in the report.

With the job's `machines` setting, the ranks are machines that may have slow links, so each round trip counts. They
time their steps to choose a *way* of sharing the work, such as a pipeline, and the bits to which they round gradients.

Inside `with worker.accumulate():`, the script calls `step()` for every micro-batch. All but the last call only move
`.grad` into the optimizer's accumulation *window*.
"""

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Any

import msgspec
from torch import nn

from paceline.errors import PacelineError
from paceline.machines.choice.repeated_work import RepeatedWork
from paceline.machines.same_result.comparisons import SameResult
from paceline.split.exchange.worker import Inspection, SplitExchange
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop.agreement import ReplicatedTensors, compare_random_states
from paceline.split.loop.in_flight_batches import SplitInFlightBatches
from paceline.split.loop.timeline import PipelineTimeline
from paceline.split.pipeline.reviews import StepFindings
from paceline.split.sharing.loss_record import LossSummary
from paceline.split.split_model import SplitModel
from paceline.store.events.memory_use import MemorySampler
from paceline.sums.auto_codec import SumTimes
from paceline.train.checks.local_gradients import LocalGradientCheck
from paceline.train.context import WorkerContext
from paceline.train.exchange.interfaces import Contribution, StepResult
from paceline.train.step import Stepper


class StepReport(msgspec.Struct, array_like=True):
    """What a rank tells the others at `optimizer.step()`. All checks of a step share this one message.

    Attributes:
        inputs: The hash of the model's first input, or 0 if this step does not compare it.
        is_skipped: Whether a loss scaler has skipped the step.
        inspection: The rank's inspection, if its gradients are finished already.
        has_gradients: A byte for each parameter. It saves `model.zero_grad()` a round trip in a pipeline.
        weight_sample: Hashes of weights that several ranks hold, if they are due for a comparison.
        times: The times of this step, if the machines are reviewing their way.
        sum_times: The times of this step's gradient sums, if the machines are choosing how to round gradients.
        memory: The memory use of a rank other than the leader, if it is due for the log.
        random_hashes: Hashes of the random generators after the previous step, if they are compared.
        findings: What the rank's pipeline stages have noticed.
        loss: What the script's loss has contributed on this machine, if the machines compare that.
    """

    inputs: int
    is_skipped: bool
    inspection: Inspection | None
    has_gradients: bytes
    weight_sample: Any
    times: Any
    sum_times: SumTimes | None
    memory: dict[str, Any] | None
    random_hashes: dict[str, str]
    findings: StepFindings
    loss: LossSummary | None


class SplitStepper(Stepper):
    """Makes the same step on all ranks, and checks that they agree.

    Attributes:
        windows: Inherited. Each optimizer's window, whose `weight` is 0 unless it holds accumulated gradients.
        is_in_accumulate: Inherited. Whether the script is inside `worker.accumulate()`, for any micro-batch.
        is_last_micro_batch: Inherited. Whether this step updates the model, as all do outside `worker.accumulate()`.
        count: Inherited. The steps so far.
        split: This rank's part of the model, which `prepare` sets. Its `mesh` connects the ranks, and its `whole` makes
            the script's parameters behave like unsplit ones. Its `pipeline`, `adaptive` (which chooses the way) and
            `compression` (which rounds gradients) are None where they do not apply.
        frozen_models: Models from `worker.prepare_frozen`, which wait here until `prepare` has made `split`.
        repeated_work: Times the script's own code between steps, which every machine repeats. Only the leader of
            `paceline run` has one.
        same_result: Compares this machine with the others. It is None unless several machines form the worker.
    """

    split: SplitModel
    _in_flight: SplitInFlightBatches

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self.checks.local_gradients = SplitGradientCheck(self)
        self.frozen_models: list[nn.Module] = []
        self.repeated_work: RepeatedWork | None = None
        self.same_result: SameResult | None = None
        self._replicated = ReplicatedTensors(context.job, context.rank)
        self._memory = MemorySampler()
        self._pipeline_log = PipelineTimeline(context.log)

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        """Step an optimizer on all ranks. If a loss scaler has `skipped` the step on one rank, all skip it."""
        repeated_work = self.repeated_work
        ends_iteration = self._ends_iteration(optimizer_index)
        not_timed_as_script = contextlib.nullcontext() if repeated_work is None else repeated_work.excluding()
        try:
            with not_timed_as_script:
                self._step_together(optimizer_index, skipped)
        except Exception as error:
            # paceline's own errors end or restart the run. The script may catch any other, after which the weights may
            # differ between machines, so the others are told. Only machines have a `LinkMesh`.
            if isinstance(self.split.mesh, LinkMesh) and not isinstance(error, PacelineError):
                self.split.mesh.on_exception(error, "optimizer.step()")
            raise
        if repeated_work is not None and ends_iteration:
            repeated_work.after_step()

    def _ends_iteration(self, optimizer_index: int) -> bool:
        """Return whether this is the last optimizer's step on the last micro-batch. Times are taken only there."""
        return optimizer_index == len(self.windows) - 1 and self.is_last_micro_batch

    def _step_together(self, optimizer_index: int, skipped: bool) -> None:
        split = self.split
        # Machines save a round trip by inspecting first. That needs the final gradients, which inside
        # `worker.accumulate()` exist only after `Stepper.step` has added the window's.
        can_inspect_first = self._job.machines > 1 and not self.is_in_accumulate
        if can_inspect_first:
            reports = self._finish_gradients_then_report(optimizer_index, skipped)
        else:
            reports = self._report_then_finish_gradients(optimizer_index, skipped)
        self._pipeline_log.record(self.count, split.pipeline, split.mesh)
        split.share_config_changes()

        is_skipped = any(each.is_skipped for each in reports)
        super().step(optimizer_index, is_skipped)
        self._settle_rounding_errors(optimizer_index, is_skipped)

        self._review_rounding(reports)
        if split.pipeline is not None:
            split.pipeline.after_step([each.findings for each in reports])
        if self.is_in_accumulate:
            # The window has taken the gradients out of `.grad`, so the reports' `has_gradients` are out of date.
            split.whole.forget_gradients()
        self._review_way(reports)

    # Before the update: reports and gradients -------------------------------------------------------------------------

    def _report_then_finish_gradients(self, optimizer_index: int, skipped: bool) -> list[StepReport]:
        """Check that all ranks have reached this step and agree, and only then finish the gradients together.

        The exchange later gathers the inspections in a round trip of its own.
        """
        reports = self._share_reports(optimizer_index, skipped, inspection=None)
        self._accept_reports(reports)
        self.split.finish_gradients()
        return reports

    def _finish_gradients_then_report(self, optimizer_index: int, skipped: bool) -> list[StepReport]:
        """Take the machines' order, which saves that round trip: the `Inspection` travels in the report."""
        exchange = self._context.exchange
        assert isinstance(exchange, SplitExchange)
        # `finish_gradients` times its own sums as overhead. This block makes the inspection count as overhead too.
        with self.split.timing_overhead():
            self.split.finish_gradients()
            inspection = exchange.inspect(optimizer_index)
        reports = self._share_reports(optimizer_index, skipped, inspection)
        self._accept_reports(reports)
        return reports

    def _share_reports(self, optimizer_index: int, skipped: bool, inspection: Inspection | None) -> list[StepReport]:
        """Send this rank's report to the others, and return those of all ranks."""
        way_tuner = self.split.adaptive
        pipeline = self.split.pipeline
        compression = self.split.compression
        ends_iteration = self._ends_iteration(optimizer_index)
        own = StepReport(
            inputs=self._in_flight.model_calls.inputs,
            is_skipped=skipped,
            inspection=inspection,
            has_gradients=self.split.whole.own_gradients(),
            weight_sample=self._replicated.sample(self.split, self.count),
            times=way_tuner.take_times() if way_tuner is not None and ends_iteration else None,
            sum_times=compression.take_times() if compression is not None and ends_iteration else None,
            memory=None if self.split.mesh.is_leader else self._memory.sample(self._context.meter.devices),
            random_hashes=self.checks.random_hashes,
            findings=StepFindings() if pipeline is None else pipeline.take_findings(),
            loss=None if self.split.shared is None else self.split.shared.loss_record.take(),
        )
        self.checks.random_hashes = {}
        place = f"step() of optimizer {optimizer_index}" if optimizer_index else "optimizer.step()"
        # `pool` is the all-gather in which the ranks share their counts of batches and backward passes, and the reports
        # travel along. It raises an error if a rank is at another `place` in the script.
        gathered = self._in_flight.pool(place, extra=own)
        return msgspec.convert(gathered, list[StepReport])

    def _accept_reports(self, reports: Sequence[StepReport]) -> None:
        """Record what the ranks have reported, and warn or raise on all of them if they disagree."""
        split = self.split
        with split.timing_overhead():
            if any(each.random_hashes for each in reports):
                compare_random_states(split.mesh, self._job, [each.random_hashes for each in reports])
            for rank, report in enumerate(reports):
                if report.memory and split.mesh.is_leader:  # Only the leader's log reaches the run folder.
                    self._context.log.write("memory", rank=rank, **report.memory)
            # The script must see a `.grad` of None only if no rank has a gradient for that parameter.
            split.whole.learn_gradients([each.has_gradients for each in reports])
            same_result = self.same_result
            self._replicated.compare(split, self.count, [each.weight_sample for each in reports], same_result)
            self._in_flight.model_calls.on_step([each.inputs for each in reports], self.count, same_result)
            if same_result is not None:
                same_result.before_update([each.loss for each in reports], self.count)
        exchange = self._context.exchange
        assert isinstance(exchange, SplitExchange)
        exchange.inspections = [each.inspection for each in reports if each.inspection is not None]

    # The update -------------------------------------------------------------------------------------------------------

    def _build_contribution(self, optimizer_index: int, weight: float) -> Contribution | None:
        """Return what `Stepper.step` gives the exchange, or None if the gradients only go into the window.

        A split worker's exchange reads only `.grad`, so accumulated gradients are put back there.
        """
        contribution = super()._build_contribution(optimizer_index, weight)
        if contribution is None:
            return None
        window = self.windows[optimizer_index]
        for name, gradient in (contribution.gradients or {}).items():
            parameter = window.parameters[name]
            parameter.grad = gradient.to(parameter.dtype)
        # The exchange can clip only by the norm of this optimizer's gradients. If the script has clipped by a *joint*
        # norm, as of two optimizers' parameters in one call, `max_norm_unless_joint` is None. The exchange then gets no
        # limit, and `SplitJointClip` in `train/optim/joint_clipping.py` clips the gradients instead.
        return dataclasses.replace(contribution, gradients=None, max_norm=window.max_norm_unless_joint)

    # Rounding errors --------------------------------------------------------------------------------------------------
    # If a gradient of 0.26 is sent as 0.25, the error of 0.01 is *pending*. `on_applied` keeps it, to add it to the
    # next gradient. `on_rejected` drops it, because an unused gradient must leave no trace. The first call decides.
    # Two methods make these calls: only `_finish_step` sees the update's result, but it does not run for a micro-batch
    # that only fills the window.

    def _finish_step(self, optimizer_index: int, weight: float, read_version: int, result: StepResult) -> None:
        """Within `Stepper.step`, drop the errors if the update has left the gradient out, as when it is not finite."""
        is_unused = result.discarded or not weight
        if self.split.compression is not None and is_unused:
            self.split.compression.on_rejected(self.windows[optimizer_index].parameters.values())
        super()._finish_step(optimizer_index, weight, read_version, result)

    def _settle_rounding_errors(self, optimizer_index: int, is_skipped: bool) -> None:
        """After `Stepper.step`, decide on the errors that `_finish_step` has not dropped."""
        compression = self.split.compression
        if compression is None:
            return
        parameters = self.windows[optimizer_index].parameters.values()
        if is_skipped:
            compression.on_rejected(parameters)
        else:
            compression.on_applied(parameters)

    # After the update: tuning -----------------------------------------------------------------------------------------

    def _review_rounding(self, reports: Sequence[StepReport]) -> None:
        """Let the machines choose the bits of their next gradient sums from the times of this step's."""
        compression = self.split.compression
        sum_times = [each.sum_times for each in reports if each.sum_times is not None]
        if compression is not None and sum_times:
            compression.after_step(sum_times)

    def _review_way(self, reports: Sequence[StepReport]) -> None:
        """Give the step's times to the machines' tuner, which may change their way and move parameters."""
        way_tuner = self.split.adaptive
        if way_tuner is None or reports[0].times is None:
            return
        has_accumulated_gradients = any(window.weight for window in self.windows)
        if not has_accumulated_gradients:  # Parameters must not move before those are used.
            way_tuner.after_step([each.times for each in reports])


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
