"""One optimizer step of a split worker, and the timeline of its pipeline that `paceline show` and `watch` display."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec
from torch import Tensor, nn

from paceline.artifacts.events.event_types import StageBlocks
from paceline.artifacts.events.memory_use import MemorySampler
from paceline.codecs.automatic import SumTimes
from paceline.errors import PacelineError
from paceline.exchange.interfaces import Contribution, StepResult
from paceline.model import trees
from paceline.parallel.automatic.repeated_work import RepeatedWork
from paceline.parallel.link_mesh import LinkMesh
from paceline.parallel.pipeline import Pipeline, Span
from paceline.parallel.pipeline.reviews import StepFindings
from paceline.parallel.split_model import SplitModel
from paceline.parallel.turns.black_box import LibraryPass
from paceline.parallel.turns.evaluation import EvaluationInTurns
from paceline.parallel.turns.rotation import size_of
from paceline.split_worker.exchange.worker import Inspection, SplitExchange
from paceline.split_worker.loop.agreement import ReplicatedTensors, compare_random_states
from paceline.split_worker.loop.in_flight_batches import SplitInFlightBatches
from paceline.split_worker.loop.same_inputs import OFFER_BYTES
from paceline.train.checks.local_gradients import LocalGradientCheck
from paceline.train.context import WorkerContext
from paceline.train.step import Stepper

SAMPLE_EVERY = 256
"""A process records its steps 0, 1, 2, 4 and so on, and then every multiple of this. The others send nothing."""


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
        memory: A follower's memory use, if it is due for the log.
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


class SplitGradientCheck(LocalGradientCheck):
    """Asks the script's parameter objects, because finishing a split model's gradients changes them too."""

    def __init__(self, stepper: SplitStepper) -> None:
        super().__init__(lambda: stepper.count, stepper.report)
        self._stepper = stepper

    def record_gradients(self) -> None:
        for binding in self._stepper.split.whole.bindings.values():
            binding.is_gradient_edited = False

    def edited_gradient(self, optimizer_index: int, is_scaled: bool) -> str | None:
        bindings, trained = self._stepper.split.whole.bindings, self._stepper.windows[optimizer_index].parameters
        return next((s.name for s, each in bindings.items() if each.is_gradient_edited and s.name in trained), None)


class SplitStepper(Stepper):
    """Checks that the ranks make the same step. `prepare` sets `split`."""

    split: SplitModel
    _in_flight: SplitInFlightBatches

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self._copies = ReplicatedTensors(context.job, context.rank)
        self.gradient_check = SplitGradientCheck(self)
        self._memory, self._has_timeline = MemorySampler(), False
        self._first_step: int | None = None
        """It is not 0 after a resume, when the stages may be on other hosts."""
        self._random_hashes: dict[str, str] = {}
        self.frozen_models: list[nn.Module] = []
        """Those that `prepare_frozen` has got before `split` exists."""
        self.repeated_work: RepeatedWork | None = None
        """Only the leader of a command's machines has one."""

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        repeated = self.repeated_work
        ends_step = optimizer_index == len(self.windows) - 1 and self.is_due
        try:
            with contextlib.nullcontext() if repeated is None else repeated.excluding():
                self._step(optimizer_index, skipped)
        except Exception as error:
            # paceline's own errors end or restart the run. After another, the machines' weights may differ.
            if isinstance(self.split.mesh, LinkMesh) and not isinstance(error, PacelineError):
                self.split.mesh.on_exception(error, "optimizer.step()")
            raise
        if repeated is not None and ends_step:
            repeated.after_step()

    def _step(self, optimizer_index: int, skipped: bool) -> None:
        whole = self.split.whole
        adaptive = self.split.adaptive
        exchange = self._context.exchange
        assert isinstance(exchange, SplitExchange)
        inspection = None
        if self._job.machines > 1 and not self.is_accumulating:  # The gradients are final, and this saves a wait.
            with self._overhead():
                self.split.finish_gradients()
                inspection = exchange.inspect(optimizer_index)
        reports = self._share_reports(optimizer_index, skipped, inspection)
        with self._overhead():
            self._check_reports(reports)
        exchange.inspections = [each.inspection for each in reports if each.inspection is not None]
        skips = [each.is_skipped for each in reports]
        times = [each.times for each in reports]
        if inspection is None:
            self.split.finish_gradients()
        self._record_timeline(self.split.pipeline)
        if self.split.shared is not None:
            self.split.shared.inferred_settings.spread(self.split.mesh)
        super().step(optimizer_index, any(skips))
        if (compression := self.split.compression) is not None:
            settle = compression.on_rejected if any(skips) else compression.on_applied
            settle(self.windows[optimizer_index].parameters.values())
            if sum_times := [each.sum_times for each in reports if each.sum_times is not None]:
                compression.after_step(sum_times)
        if self.split.pipeline is not None:
            self.split.pipeline.after_step([each.findings for each in reports])
        if self.is_accumulating:
            whole.forget_gradients()
        if adaptive is not None and times[0] is not None and not any(window.weight for window in self.windows):
            adaptive.after_step(times)

    def _record(self, optimizer_index: int, weight: float, read_version: int, result: StepResult) -> None:
        if self.split.compression is not None and (result.discarded or not weight):
            self.split.compression.on_rejected(self.windows[optimizer_index].parameters.values())
        super()._record(optimizer_index, weight, read_version, result)

    def _overhead(self) -> contextlib.AbstractContextManager[None]:
        """Keep a block out of the estimate of one machine's step."""
        return contextlib.nullcontext() if self.split.shared is None else self.split.shared.gradients.overhead()

    def _share_reports(self, optimizer_index: int, skipped: bool, inspection: Inspection | None) -> list[StepReport]:
        """Send this rank's report to the others, and return those of all ranks."""
        adaptive = self.split.adaptive
        pipeline = self.split.pipeline
        compression = self.split.compression
        ends_step = optimizer_index == len(self.windows) - 1 and self.is_due
        own = StepReport(
            inputs=self._in_flight.model_calls.inputs,
            is_skipped=skipped,
            inspection=inspection,
            has_gradients=self.split.whole.own_gradients(),
            weight_sample=self._copies.sample(self.split, self.count),
            times=adaptive.take_times() if adaptive is not None and ends_step else None,
            sum_times=compression.take_times() if compression is not None and ends_step else None,
            memory=None if self.split.mesh.is_leader else self._memory.sample(self._context.meter.devices),
            random_hashes=self._random_hashes,
            findings=StepFindings() if pipeline is None else pipeline.take_findings(),
        )
        self._random_hashes = {}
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
        self._copies.compare(self.split, self.count, [each.weight_sample for each in reports])
        self._in_flight.model_calls.on_step([each.inputs for each in reports])

    def expect_passes(self, count: int, batches: Sequence[Any] = ()) -> None:
        if self._context.model is not None and self.split.shared is not None:
            self.split.shared.gradients.expected_passes = count
            if self.split.adaptive is not None:
                self.split.adaptive.expect_passes(count, list(map(size_of, batches)))

    def take_pass(self, batch: Any) -> LibraryPass | None:
        if self._context.model is None or self.split.adaptive is None:
            return None
        # Machines meet to compare a large batch. Unless the library has read the step's batches ahead, only the
        # careful path overlaps those waits, with its queued backward passes.
        is_large = sum(each.nbytes for each in trees.dense_tensors(batch)) > OFFER_BYTES
        if is_large and not self.split.adaptive.arrangement.pass_sizes:
            return None
        if (taken := self.split.adaptive.take_pass(batch)) is not None:
            # Only the owner's hooks will see the model's call, and all machines must count it alike.
            taken.scope.enter_context(self._in_flight.model_calls.as_one_pass(batch))
        return taken

    def share_evaluation(self) -> EvaluationInTurns | None:
        if self._context.model is None or self.split.adaptive is None:
            return None
        return self.split.adaptive.share_evaluation()

    def library_loss(self, function: Callable[[Any], Tensor], batch: Any) -> Tensor:
        if self._context.model is None or self.split.adaptive is None:
            return function(batch)
        with self._in_flight.model_calls.as_one_pass(batch):
            return self.split.adaptive.library_loss(function, batch)

    @property
    def has_deferred_gradients(self) -> bool:
        return self._context.model is not None and self.split.mesh.backlog.is_accumulating

    def _compare_random_states(self, hashes: dict[str, str]) -> None:
        """The ranks compare their own at the next step."""
        super()._compare_random_states(hashes)
        self._random_hashes = hashes

    def _record_timeline(self, pipeline: Pipeline | None) -> None:
        """Log the leader's pipeline if this step is sampled. All ranks call this at the same step."""
        spans = [] if pipeline is None else pipeline.take_spans()
        mesh = self.split.mesh
        if self._first_step is None:
            self._first_step = self.count
        if (own_steps := self.count - self._first_step).bit_count() > 1 and own_steps % SAMPLE_EVERY:
            return
        if pipeline is None:
            if self._has_timeline:
                self._context.log.write("pipeline", step=self.count, spans=[], stages=[])
            self._has_timeline = False
            return
        mesh.barrier("the pipeline's timeline")
        own = RankSpans(socket.gethostname(), time.time(), spans if 0 in mesh.ranks("pipeline") else [])
        if names := pipeline.local_block_names:
            own = own._replace(blocks=(len(names), names[0], names[-1]))
        reports = mesh.all_gather("the pipeline's spans", own, RankSpans)
        if mesh.is_leader and ((aligned := align(reports)) or self._has_timeline):
            stages = [StageBlocks(each.spans[0].rank, each.host, *each.blocks) for each in reports if each.spans]
            self._context.log.write("pipeline", step=self.count, spans=aligned, stages=stages)
            self._has_timeline = bool(aligned)

    def _build_contribution(self, optimizer_index: int, weight: float) -> Contribution | None:
        """Leave accumulated gradients in `.grad`, where the exchange reads them. A joint clip applies its own limit."""
        if (contribution := super()._build_contribution(optimizer_index, weight)) is None:
            return None
        window = self.windows[optimizer_index]
        for name, gradient in (contribution.gradients or {}).items():
            window.parameters[name].grad = gradient.to(window.parameters[name].dtype)
        return dataclasses.replace(contribution, gradients=None, max_norm=None if window.joint else window.max_norm)


class RankSpans(NamedTuple):
    """A rank's spans, and the reading of its clock on leaving a barrier. `blocks` is as in `StageBlocks`."""

    host: str
    barrier_s: float
    spans: list[Span]
    blocks: tuple[int, str, str] = 0, "", ""


def align(reports: list[RankSpans]) -> list[Span]:
    """Return all spans on one clock that starts at 0. The barrier relates the clocks of different hosts."""
    barriers_s = {report.host: report.barrier_s for report in sorted(reports, reverse=True)}  # each host's earliest
    spans = [_shifted(span, barriers_s[report.host]) for report in reports for span in report.spans]
    start_s = min((span.start_s for span in spans), default=0.0)
    return [_shifted(span, start_s) for span in spans]


def _shifted(span: Span, origin_s: float) -> Span:
    return span._replace(start_s=round(span.start_s - origin_s, 6), end_s=round(span.end_s - origin_s, 6))
