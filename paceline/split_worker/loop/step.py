"""What `optimizer.step()` does in a split worker, whose model is divided among several processes, called *ranks*.

Every rank runs the whole script, so all of them call `SplitStepper.step` together. Rank 0 is the *leader*. A step:

1. shares one `StepReport` from each rank, and checks that the ranks agree;
2. completes the gradients, of which each rank may so far have only a part;
3. makes the step of an unsplit worker, `Stepper.step`, which weighs the gradients and has the backend apply them;
4. lets the parts of the model that tune themselves act on the reports. All ranks have the same, so they decide alike.

With the job's `machines` setting, the ranks are machines that may have slow links, so each round trip counts. They
measure their steps to choose a *way* of sharing the work, such as a pipeline, and to choose how to compress gradients.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence
from typing import Any

import msgspec
from torch import nn

from paceline.artifacts.events.memory_use import MemorySampler
from paceline.codecs.automatic import SumTimes
from paceline.errors import PacelineError
from paceline.exchange.interfaces import Contribution, StepResult
from paceline.parallel.automatic.repeated_work import RepeatedWork
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.pipeline.reviews import StepFindings
from paceline.parallel.split_model import SplitModel
from paceline.split_worker.exchange.worker import Inspection, SplitExchange
from paceline.split_worker.loop.agreement import ReplicatedTensors, compare_random_states
from paceline.split_worker.loop.in_flight_batches import SplitInFlightBatches
from paceline.split_worker.loop.timeline import PipelineTimeline
from paceline.train.checks.local_gradients import LocalGradientCheck
from paceline.train.context import WorkerContext
from paceline.train.step import Stepper


class StepReport(msgspec.Struct, array_like=True):
    """What a rank tells the others at `optimizer.step()`. All checks of a step share this one message.

    Attributes:
        inputs: The hash of the model's first input, or 0 if this step does not compare it.
        is_skipped: Whether a loss scaler has skipped the step.
        inspection: The check of the hyperparameters and gradients, if the gradients are final already.
        has_gradients: A byte for each parameter. It saves `model.zero_grad()` a round trip in a pipeline.
        weight_sample: Hashes of the replicated weights, if they are due for a comparison.
        times: The times of this step, if the machines are reviewing their way.
        sum_times: The times of this step's gradient sums, if the machines are choosing their bits.
        memory: The memory use of a rank other than the leader, if it is due for the log.
        random_hashes: Hashes of the random generators after the previous step, if they are compared.
        findings: What the rank's pipeline stages have noticed.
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


class SplitStepper(Stepper):
    """Makes the same step on all ranks, and checks that they agree.

    Attributes:
        split: This rank's part of the model, which `prepare` sets. Its `mesh` connects the ranks, and its `whole` makes
            the script's parameters behave like whole tensors. These members are None where they do not apply:
            `shared` handles the script's calls into a pipeline or into machines, `adaptive` holds the machines' way,
            `compression` rounds their gradient sums, and `pipeline` runs the stages.
        frozen_models: The models that `prepare_frozen` has got before `split` exists.
        repeated_work: Times the script's own code, which every machine repeats. Only the leader of `paceline run` has
            one.
    """

    split: SplitModel
    _in_flight: SplitInFlightBatches

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self.checks.local_gradients = SplitGradientCheck(self)
        self.frozen_models: list[nn.Module] = []
        self.repeated_work: RepeatedWork | None = None
        self._replicated = ReplicatedTensors(context.job, context.rank)
        self._memory = MemorySampler()
        self._timeline = PipelineTimeline(context.log)

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        """Step an optimizer on all ranks. If a loss scaler has `skipped` the step on one rank, all skip it."""
        repeated_work = self.repeated_work
        ends_iteration = self._ends_iteration(optimizer_index)
        try:
            with contextlib.nullcontext() if repeated_work is None else repeated_work.excluding():
                self._step_together(optimizer_index, skipped)
        except Exception as error:
            # paceline's own errors end or restart the run. After another, the machines' weights may differ.
            if isinstance(self.split.mesh, LinkMesh) and not isinstance(error, PacelineError):
                self.split.mesh.on_exception(error, "optimizer.step()")
            raise
        if repeated_work is not None and ends_iteration:
            repeated_work.after_step()

    def _ends_iteration(self, optimizer_index: int) -> bool:
        """Return whether this is the last optimizer's step on the last micro-batch. Times are taken only there."""
        return optimizer_index == len(self.windows) - 1 and self.is_due

    def _step_together(self, optimizer_index: int, skipped: bool) -> None:
        split = self.split
        exchange = self._context.exchange
        assert isinstance(exchange, SplitExchange)

        # Before an update, the exchange has each rank inspect its gradients and hyperparameters, and gathers the
        # results. If the gradients are final already, machines save that round trip by sending theirs in the report.
        inspection = None
        if self._job.machines > 1 and not self.is_accumulating:
            with self._overhead():
                split.finish_gradients()
                inspection = exchange.inspect(optimizer_index)
        reports = self._share_reports(optimizer_index, skipped, inspection)
        with self._overhead():
            self._check_reports(reports)
        exchange.inspections = [each.inspection for each in reports if each.inspection is not None]
        if inspection is None:
            split.finish_gradients()

        self._timeline.record(self.count, split.pipeline, split.mesh)
        if split.shared is not None:
            # A forward pass may fill in a model's config, in code that only some ranks run.
            split.shared.inferred_settings.spread(split.mesh)

        is_skipped = any(each.is_skipped for each in reports)
        super().step(optimizer_index, is_skipped)
        self._after_step(optimizer_index, is_skipped, reports)

    def _overhead(self) -> contextlib.AbstractContextManager[None]:
        """Keep a block out of the estimate of one machine's step, because one machine alone would not run it."""
        return contextlib.nullcontext() if self.split.shared is None else self.split.shared.gradients.overhead()

    def _share_reports(self, optimizer_index: int, skipped: bool, inspection: Inspection | None) -> list[StepReport]:
        """Send this rank's report to the others, and return those of all ranks."""
        adaptive = self.split.adaptive
        pipeline = self.split.pipeline
        compression = self.split.compression
        ends_iteration = self._ends_iteration(optimizer_index)
        own = StepReport(
            inputs=self._in_flight.model_calls.inputs,
            is_skipped=skipped,
            inspection=inspection,
            has_gradients=self.split.whole.own_gradients(),
            weight_sample=self._replicated.sample(self.split, self.count),
            times=adaptive.take_times() if adaptive is not None and ends_iteration else None,
            sum_times=compression.take_times() if compression is not None and ends_iteration else None,
            memory=None if self.split.mesh.is_leader else self._memory.sample(self._context.meter.devices),
            random_hashes=self.checks.random_hashes,
            findings=StepFindings() if pipeline is None else pipeline.take_findings(),
        )
        self.checks.random_hashes = {}
        # The report travels with the ranks' counts of batches and backward passes, from which the step is weighed.
        # A rank that is at another `place` in the script causes an error.
        place = f"step() of optimizer {optimizer_index}" if optimizer_index else "optimizer.step()"
        return msgspec.convert(self._in_flight.pool(place, own), list[StepReport])

    def _check_reports(self, reports: Sequence[StepReport]) -> None:
        """Record what the ranks have reported, and warn or raise on all of them if they disagree."""
        if any(each.random_hashes for each in reports):
            compare_random_states(self.split.mesh, self._job, [each.random_hashes for each in reports])
        for rank, report in enumerate(reports):
            if report.memory and self.split.mesh.is_leader:  # Only the leader's log reaches the run folder.
                self._context.log.write("memory", rank=rank, **report.memory)
        self.split.whole.learn_gradients([each.has_gradients for each in reports])
        self._replicated.compare(self.split, self.count, [each.weight_sample for each in reports])
        self._in_flight.model_calls.on_step([each.inputs for each in reports])

    def _after_step(self, optimizer_index: int, is_skipped: bool, reports: Sequence[StepReport]) -> None:
        """Let the compression, the pipeline and the machines' way act on the step's outcome and on the reports."""
        split = self.split
        if split.compression is not None:
            # The rounding errors of a compressed gradient are added to the next one, but only if the step has used it.
            parameters = self.windows[optimizer_index].parameters.values()
            if is_skipped:
                split.compression.on_rejected(parameters)
            else:
                split.compression.on_applied(parameters)
            sum_times = [each.sum_times for each in reports if each.sum_times is not None]
            if sum_times:
                split.compression.after_step(sum_times)
        if split.pipeline is not None:
            split.pipeline.after_step([each.findings for each in reports])
        if self.is_accumulating:
            # Accumulating moves gradients out of `.grad`, so the reports' `has_gradients` are out of date.
            split.whole.forget_gradients()

        if split.adaptive is None or reports[0].times is None:
            return
        # The machines may now change their way and move parameters, which must wait while gradients are accumulated.
        if not any(window.weight for window in self.windows):
            split.adaptive.after_step([each.times for each in reports])

    # `Stepper.step` calls these ---------------------------------------------------------------------------------------

    def _build_contribution(self, optimizer_index: int, weight: float) -> Contribution | None:
        """Put accumulated gradients back into `.grad`, where a split worker's exchange reads them."""
        contribution = super()._build_contribution(optimizer_index, weight)
        if contribution is None:
            return None
        window = self.windows[optimizer_index]
        for name, gradient in (contribution.gradients or {}).items():
            parameter = window.parameters[name]
            parameter.grad = gradient.to(parameter.dtype)
        # A clip by one norm over several optimizers, which is `joint`, applies its own limit.
        max_norm = None if window.joint else window.max_norm
        return dataclasses.replace(contribution, gradients=None, max_norm=max_norm)

    def _finish_step(self, optimizer_index: int, weight: float, read_version: int, result: StepResult) -> None:
        """Drop the rounding errors of gradients that no update has used, before `_after_step` would keep them."""
        is_unused = result.discarded or not weight
        if self.split.compression is not None and is_unused:
            self.split.compression.on_rejected(self.windows[optimizer_index].parameters.values())
        super()._finish_step(optimizer_index, weight, read_version, result)


class SplitGradientCheck(LocalGradientCheck):
    """Warns if the script edits a gradient before it is averaged with those of other workers.

    The base class compares gradients over time, but completing a split model's gradients changes them too. This class
    therefore asks the script's parameter objects, whose `bindings` record the script's own writes.
    """

    def __init__(self, stepper: SplitStepper) -> None:
        super().__init__(lambda: stepper.count, stepper.checks.report)
        self._stepper = stepper

    def record_gradients(self) -> None:
        for binding in self._stepper.split.whole.bindings.values():
            binding.is_gradient_edited = False

    def edited_gradient(self, optimizer_index: int, is_scaled: bool) -> str | None:
        trained = self._stepper.windows[optimizer_index].parameters
        for shard, binding in self._stepper.split.whole.bindings.items():
            if binding.is_gradient_edited and shard.name in trained:
                return shard.name
        return None
