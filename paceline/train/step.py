"""One optimizer step: weigh its batches, accumulate or contribute its gradient, and record the result."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.config import unused_settings
from paceline.errors import ModelError, ScriptError, Stopped
from paceline.exchange.interfaces import Contribution, StepResult, check_finite
from paceline.log import notice
from paceline.nn import Embedding
from paceline.protocol import messages as m
from paceline.protocol.agreement.mismatch import Difference
from paceline.protocol.dispatch.batch_dispatcher import MIN_SPLIT_BATCH
from paceline.train.checks.averaged_buffers import AveragedBufferCheck, BlendedMaskCheck
from paceline.train.checks.data_usage import LoaderCheck, PaddingCheck
from paceline.train.checks.duplicate_data import InputFingerprint
from paceline.train.checks.fetch_order import FetchOrderCheck
from paceline.train.checks.hyperparameters import SettingsRecorder
from paceline.train.checks.local_gradients import KeptGradientCheck, LocalGradientCheck, watch_hooks
from paceline.train.checks.loss_reduction import ReductionCheck, is_scale_invariant
from paceline.train.checks.random_numbers import RandomNumberCheck
from paceline.train.checks.schedule_length import ScheduleLengthCheck
from paceline.train.checks.step_counters import StepCounterCheck
from paceline.train.context import WorkerContext
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.optim.accumulation import Window
from paceline.train.optim.deferred_clipping import Clipper
from paceline.train.optim.loss_scaling import LossScaler
from paceline.train.optim.running_stats_guard import RunningStatsGuard
from paceline.train.scheduler_pace import pace
from paceline.train.sync_batch_norm import SharedStatistics

if TYPE_CHECKING:
    from paceline.parallel.turns.black_box import LibraryPass
    from paceline.parallel.turns.evaluation import EvaluationInTurns

UNEVEN_WINDOW = (
    "the script adds up the gradients of batches with {:g} and {:g} examples in one step, which may weigh them "
    "differently from one process",
    "use `with worker.accumulate():`, or drop_last=True",
)
UNSAVED_GRADIENTS = (
    "optimizer {} of prepare(), counting from 0, keeps accumulating gradients after another one has stepped, so a "
    "resumed run may lose them",
    "step all optimizers together, or call its zero_grad()",
)


class Stepper:
    """Makes the steps of a worker's optimizers. Each optimizer has one of the `windows`."""

    def __init__(self, context: WorkerContext) -> None:
        self._context, self._job, self._in_flight = context, context.job, context.in_flight
        self.count = 0
        self.steps_per_epoch = self.expected_epochs = self.expected_steps = 0  # 0 means unknown
        self.is_due = True
        """False during a micro-batch that only accumulates."""
        self.has_worker_backward = False
        """Whether the script has called `worker.backward`."""
        self.windows: list[Window] = []
        self.optimizers: list[Optimizer] = []
        """The optimizers whose learning rates are logged."""
        self.clipper = Clipper(self.windows, self._job.accumulate > 1)
        self.scaler = LossScaler(self.windows) if self._job.precision == "fp16" else None
        self.stats_guard: RunningStatsGuard | None = None
        self.statistics = SharedStatistics(
            context, lambda: self.shares_steps, lambda: 1.0 if self.scaler is None else self.scaler.scale
        )
        self.fingerprint: InputFingerprint | None = None
        self.loader_check = LoaderCheck()
        is_averaged = self._job.max_workers * self._job.accumulate * self._job.parallel.fsdp > 1
        self.padding_check, self.reduction_check = PaddingCheck(is_averaged), ReductionCheck(is_averaged, self.report)
        self.gradient_check = LocalGradientCheck(lambda: self.count, self.report)
        self.fetch_check, self.kept_check = FetchOrderCheck(self.report), KeptGradientCheck(self.report)
        self.buffer_check = AveragedBufferCheck(
            self.report, lambda: context.exchange.wait(), self._job.parallel.ranks == 1
        )
        self.random_check = RandomNumberCheck()
        self.counter_check = StepCounterCheck(context.rank, lambda: self.count, self.report)
        self.mask_check: BlendedMaskCheck | None = None
        self.schedule_checks: list[ScheduleLengthCheck] = []
        self.recorders: list[SettingsRecorder] = []
        self.observers: list[Callable[[int, float, bool], None]] = []
        """Called before each exchange or accumulation with the optimizer's index, the weight and `skipped`."""
        self._examples: dict[int, float] = {}
        """The rows of the dataset in each optimizer's step, including its earlier micro-batches."""
        self._micro_batches = self._overflows = self._attempts = 0
        self.is_accumulating = self._has_warned_of_sizes = False
        self._version: int | None = None
        """The run's version after this worker's last step."""
        self._final_steps: set[int] = set()
        """The optimizers that may step once more after training stopped at another optimizer's step."""

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        """Step an optimizer, or discard the step if this worker timed out during it.

        A step that a loss scaler has `skipped` contributes weight 0, so that the other workers can continue.
        """
        client, exchange = self._context.client, self._context.exchange
        if not self._attempts:
            for line in unused_settings.in_step(self._job, self.is_accumulating, self.has_worker_backward):
                notice(line)
        self._context.check_position_known()
        self._context.state.check_pruning()
        self._context.loops.on_step(is_complete=self.is_due)
        if self._version is None:
            self._version = exchange.version
        if self.scaler is not None:
            skipped |= self.scaler.must_skip(self.windows[optimizer_index])
        self._overflows, self._attempts = self._overflows + skipped, self._attempts + 1
        exchange.wait()
        contribute = functools.partial(self._contribute, optimizer_index, skipped)
        if client.try_or_rejoin(contribute, is_stale=self._in_flight.grants.is_step_lost(optimizer_index)):
            if self._context.loader is None:  # a loader raises it between batches instead
                client.raise_if_interrupted()
            return
        if grants := self._in_flight.grants.drop_step(optimizer_index):
            client.send(m.ReturnBatches(grants))
        self.windows[optimizer_index].tables.clear()
        exchange.discard(optimizer_index)
        if self._repeats_batches and exchange.version == self._version:  # Otherwise the run has made this step.
            pace.retract()
        result = StepResult(stop=self._in_flight.stopped, discarded=True)
        self._record(optimizer_index, 0.0, exchange.version, result)

    def finish_checks(self) -> None:
        """At the end of a run, report what awaited a further step, and whether loss scaling left out most batches."""
        self.gradient_check.on_finish()
        self.buffer_check.on_finish()
        if 2 * self._overflows > self._attempts:
            notice(
                f"{self._overflows} of {self._attempts} batches were left out, because their scaled gradients "
                "overflowed. The loss scale halves at each overflow, so train for longer, reduce the loss, or use bf16"
            )

    @property
    def _repeats_batches(self) -> bool:
        """Whether the loop gets the batches of a discarded step again, unless other workers take them."""
        loader = self._context.loader
        is_dispatched = loader is not None and isinstance(loader.source, DispatchedSource)
        return is_dispatched and len(self.windows) == 1 and not self._context.exchange.steps_locally

    def _contribute(self, optimizer_index: int, skipped: bool) -> None:
        context, window = self._context, self.windows[optimizer_index]
        if (
            self._in_flight.stopped
            and not self._in_flight.has_pending_work
            and optimizer_index not in self._final_steps
        ):
            raise Stopped
        self._final_steps.discard(optimizer_index)
        context.meter.computed(self._job.slow.get(context.rank, 1.0))
        weight = self._in_flight.take_weight(optimizer_index)
        self._warn_if_window_is_uneven()
        if self._in_flight.used_unsaved_gradients and context.state.saves:
            self.report(UNSAVED_GRADIENTS[0].format(optimizer_index), UNSAVED_GRADIENTS[1])
        weight = 0.0 if skipped else weight
        self.statistics.on_weight(weight)
        earlier = self._examples.get(optimizer_index, 0.0) if self.is_accumulating and window.weight else 0.0
        self._examples[optimizer_index] = earlier + (self._in_flight.weigher.step_examples if weight else 0.0)
        for observe in self.observers:
            observe(optimizer_index, weight, skipped)
        if (contribution := self._build_contribution(optimizer_index, weight)) is None:
            context.meter.ready()
            return
        if self.recorders and contribution.weight > 0:
            self.recorders[optimizer_index].on_step(self.shares_steps)
        if (joint := window.joint) is not None and contribution.weight > 0:
            on_bad = functools.partial(check_finite, self._job, context.rank, self.count)
            others = joint.gather(window, contribution.gradients, weight, on_bad)
            counted = 0.0 if others is None else contribution.weight
            contribution = dataclasses.replace(contribution, weight=counted, co_clipped=others or {})
        context.meter.set_activity("sending", self.count)
        read_version, was_stopped = context.exchange.version, self._in_flight.stopped
        self.statistics.before_step()
        if self.stats_guard is not None:
            self.stats_guard.restore_non_finite()
        self._check_masks()
        is_shared = contribution.weight > 0 and self.shares_steps
        with self.buffer_check.averaging() if is_shared else contextlib.nullcontext():
            result = context.exchange.contribute(contribution)
        if joint is not None:
            joint.finish(window, result.norm)
            self.gradient_check.forget()
        if self.stats_guard is not None:
            self.stats_guard.snapshot()
        if result.stop and not was_stopped:
            self._final_steps = set(range(len(self.windows))) - {optimizer_index}
        self._record(optimizer_index, contribution.weight, read_version, result)

    def _check_masks(self) -> None:
        if self.mask_check is not None and not self.shares_steps:
            self.mask_check.check(self._context.exchange.version)

    def _warn_if_window_is_uneven(self) -> None:
        """A sum of means has one weight in the average, so all workers' batches must be in the same proportion."""
        sizes, loader, workers = self._in_flight.weigher.step_sizes, self._context.loader, self._job.max_workers
        if len(sizes) < 2 or loader is None or self._has_warned_of_sizes or not self.shares_steps:
            return
        spec = loader.source.spec
        if sizes != {spec.batch, spec.examples % (spec.batch * workers) / workers}:  # an evenly divided remainder
            self._has_warned_of_sizes = True
            self.report(UNEVEN_WINDOW[0].format(max(sizes), min(sizes)), UNEVEN_WINDOW[1])

    def _build_contribution(self, optimizer_index: int, weight: float) -> Contribution | None:
        """Return None if the gradients only go into the accumulation window."""
        window, gradients = self.windows[optimizer_index], None
        if self.is_accumulating and (not self.is_due or window.weight):
            window.accumulate(weight)
            if not self.is_due:
                return None
            gradients, weight = window.close()
        rows = window.tables.take() if weight > 0 else ()
        inputs = self.fingerprint.take() if self.fingerprint is not None else ""
        grants, limits = tuple(self._in_flight.grants.used), (window.max_norm, window.max_value)
        done = max(self._context.exchange.steps[optimizer_index], self._context.epoch * self.steps_per_epoch)
        total = self.expected_steps or self.expected_epochs * self.steps_per_epoch
        examples = self._examples[optimizer_index]
        return Contribution(
            optimizer_index, weight, grants, gradients, rows, *limits, inputs, done, total, examples=examples
        )

    def _record(self, optimizer_index: int, weight: float, read_version: int, result: StepResult) -> None:
        context, steps = self._context, self._context.exchange.steps
        ignores_scale = self.reduction_check.has_sums and self._ignores_scale(optimizer_index)
        self.windows[optimizer_index].clear(result.norm)
        self.clipper.is_immediate = False
        if self.schedule_checks:
            self.schedule_checks[optimizer_index].on_step(max(self._job.accumulate, len(self._in_flight.grants.used)))
        self._in_flight.grants.clear_used()
        self._in_flight.stopped |= result.stop
        context.meter.stepped(
            context.log,
            step=self.count,
            epoch=context.epoch,
            weight=weight,
            examples=self._examples[optimizer_index] if weight else 0.0,
            version=read_version,
            staleness=result.staleness,
            discarded=result.discarded,
            sent_s=context.client.sent_s,
            traffic=context.client.traffic(),
            cpu_s=context.client.cpu_s(),
            optimizer_index=optimizer_index,
            rates=_learning_rates(self.optimizers[optimizer_index]) if self.optimizers else (),
            position=context.progress.after_step(max(*steps, steps[optimizer_index] + 1)),
        )
        if weight and not self.count:
            self._compare_rows()
        self.padding_check.on_step()
        self.fetch_check.on_step()
        self.kept_check.on_step(optimizer_index, self.windows[optimizer_index].parameters)
        if hashes := self.random_check.on_step(context.epoch):
            self._compare_random_states(hashes)
        examples = self._in_flight.weigher.step_examples / self._job.parallel.fsdp
        self.reduction_check.on_step(examples, self.padding_check.is_active, ignores_scale)
        if weight and context.loader is not None:
            self.loader_check.on_step(context.loader.is_iterating, optimizer_index)
        self.count += 1
        self._version = context.exchange.version
        pace.on_step()
        context.exchange.steps[optimizer_index] += 1

    def _ignores_scale(self, optimizer_index: int) -> bool:
        """Return whether averaging summed losses only scales all gradients alike, which this optimizer undoes."""
        job, window, loader = self._job, self.windows[optimizer_index], self._context.loader
        is_clipped = window.max_norm or window.max_value or self.clipper.is_immediate or self.clipper.was_called
        if is_clipped or job.accumulate > 1 or job.max_workers > job.workers or not self.optimizers:
            return False
        if loader is not None and (spec := loader.source.spec).examples:
            full, rest = divmod(spec.examples, spec.batch * job.workers)
            rest, readers = 0 if spec.drop_last else rest, job.workers * job.parallel.fsdp
            if rest % readers or 0 < rest < MIN_SPLIT_BATCH * readers or len(loader.source) != full + bool(rest):
                return False  # The workers' shares of a step differ.
        elif not self.reduction_check.is_usual_size(self._in_flight.weigher.step_examples / job.parallel.fsdp):
            return False
        return is_scale_invariant(self.optimizers[optimizer_index])

    def _compare_rows(self) -> None:
        """A script that slices its own data may give the workers unequal batches, whose weights only it knows."""
        rows = 0 if self.fingerprint is None else self.fingerprint.first_rows
        is_unweighted = self._context.loader is None and not self._in_flight.weigher.is_weighted
        is_compared = self._job.on_mismatch != "ignore" and self._job.parallel.ranks == 1 and self.shares_steps
        if rows and is_unweighted and is_compared:
            self._context.client.send(m.UnweightedRows(rows))

    def _compare_random_states(self, hashes: dict[str, str]) -> None:
        self._context.client.send(m.RandomStates(hashes))

    @contextlib.contextmanager
    def micro_batch(self) -> Iterator[None]:
        """See `Worker.accumulate`."""
        self._micro_batches += 1
        self.is_due = self._micro_batches >= self._job.accumulate or self._in_flight.is_last
        self.is_accumulating = True
        try:
            yield
            if self.is_due:
                self._close_windows()  # in case the script skipped the last micro-batch
        finally:
            if self.is_due:
                self._micro_batches = 0
            self._in_flight.is_in_window = not self.is_due
            self.is_accumulating, self.is_due = False, True

    def _close_windows(self) -> None:
        self.is_accumulating = self.is_due = True
        for optimizer_index, window in enumerate(self.windows):
            if window.weight:
                self.step(optimizer_index)
        self.is_accumulating, self._micro_batches, self._in_flight.is_in_window = False, 0, False

    @property
    def shares_steps(self) -> bool:
        """Whether each update is currently the average of all workers' gradients."""
        exchange = self._context.exchange
        is_shared = self._job.max_workers > 1 and self._job.when.in_step
        return is_shared and exchange.optimizer_home != "independent" and not exchange.steps_locally

    def report(self, what: str, fix: str) -> None:
        """Warn of something that may change one process's result, or raise if the job's `on_mismatch` says so."""
        if (mode := self._job.on_mismatch) != "ignore":
            notice(Difference(ScriptError(what, fix), (self._context.rank,) * 2).warning(mode))

    def watch_hooks(self, model: nn.Module) -> None:
        """Warn if a hook of the script changes a gradient that is averaged afterwards."""
        job = self._job
        if job.parallel.fsdp > 1 or (job.max_workers > 1 and job.when.in_step and not job.uses_local_steps):
            watch_hooks(model, self.report)

    def before_backward(self, loss: Any) -> None:
        if not self.count and self._job.parallel.ranks == 1:  # The script may have added hooks since `prepare`.
            self.watch_hooks(self._context.prepared_model("backward"))
        self.reduction_check.before_backward(loss)
        self.fetch_check.before_backward(loss)
        self.kept_check.before_backward()
        self.clipper.is_immediate = False

    def after_backward(self) -> None:
        self.kept_check.after_backward()
        if self.gradient_check.is_active and self.shares_steps:
            self.gradient_check.after_backward()

    def expect_passes(self, count: int, batches: Sequence[Any] = ()) -> None:
        """See `LibraryLoop.expect_passes`."""

    def take_pass(self, batch: Any) -> LibraryPass | None:
        """See `LibraryLoop.take_pass`."""
        return None

    def share_evaluation(self) -> EvaluationInTurns | None:
        """See `LibraryLoop.share_evaluation`."""
        return None

    def library_loss(self, function: Callable[[Any], Tensor], batch: Any) -> Tensor:
        """See `LibraryLoop.compute_loss`."""
        return function(batch)

    @property
    def has_deferred_gradients(self) -> bool:
        """Whether machines have backward passes whose gradients they would have to sum if `.grad` were read."""
        return False

    def on_zero_grad(self, optimizer_index: int) -> None:
        self._in_flight.history.forget_gradients(optimizer_index)
        self.kept_check.on_reset(optimizer_index)

    def add_weight(self, amount: float) -> None:
        self.padding_check.is_active = False
        self._in_flight.weigher.add_weight(amount)

    def prefetch(self, embedding: Embedding, ids: Callable[[Any], Any]) -> None:
        """See `Worker.prefetch`."""
        if self._context.loader is None:
            raise ModelError("prefetch() before prepare(), or without a loader", "prepare model and loader first")
        tables = next((window.tables for window in self.windows if embedding in window.tables), None)
        if tables is None:
            raise ModelError("prefetch of an embedding that is not in the prepared model", "pass one of its modules")
        self._context.loader.prefetchers.append(
            lambda batch: tables.prefetch(embedding, ids(batch), int(self._micro_batches + 1 >= self._job.accumulate))
        )

    def end_epoch(self) -> None:
        """Send everything that the other workers would wait for."""
        self._close_windows()
        self.flush()

    def check_missed_steps(self) -> None:
        """Call this at the end of an epoch, when the model has all the updates of the other workers."""
        if self.shares_steps and self._version is not None and self._context.exchange.version > self._version:
            self.gradient_check.forget_weights()
            if self._job.on_mismatch != "ignore":
                self.counter_check.on_missed_step(self._context.prepared_model("step"))

    def flush(self) -> None:
        """Send pending local updates."""
        client = self._context.client

        def send() -> None:
            self._in_flight.stopped = self._context.exchange.flush() or self._in_flight.stopped

        client.try_or_rejoin(send)
        self._check_masks()

    def drop_reassigned(self) -> None:
        """Drop the work on batches that were reassigned while this worker was timed out."""
        if self._context.model is not None:
            for window in self.windows:
                window.clear()
            self._micro_batches, self._in_flight.is_in_window = 0, False
            self._in_flight.grants.mark_lost()

    def rejoin(self) -> None:
        """Rejoin after a timeout."""
        self.drop_reassigned()
        if (result := self._context.exchange.rejoin()) is not None:
            self._in_flight.stopped = result.stop

    def finish_recording(self) -> None:
        """Let the message that ends this training phase carry the settings of its last steps."""
        while self.recorders:
            self.recorders.pop().finish()

    def begin_phase(self) -> None:
        """Forget the optimizers and the loader of the training phase that has ended."""
        self.windows.clear()
        self._context.progress.begin_phase()
        self.steps_per_epoch, self.schedule_checks, self.fingerprint, self.stats_guard = 0, [], None, None
        self.loader_check, self.fetch_check = LoaderCheck(), FetchOrderCheck(self.report)
        self.kept_check, self.random_check = KeptGradientCheck(self.report), RandomNumberCheck()
        self.counter_check = StepCounterCheck(self._context.rank, lambda: self.count, self.report)

    def state_dict(self) -> dict[str, Any]:
        scale = {} if self.scaler is None else {"loss_scale": self.scaler.state_dict()}
        return {"steps": self.count, "by_part": list(self._context.exchange.steps), **scale}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["steps"]
        self._context.exchange.skip_to(state["by_part"])
        if self.scaler is not None and "loss_scale" in state:
            self.scaler.load_state_dict(state["loss_scale"])


def _learning_rates(optimizer: Optimizer) -> list[float]:
    """Leave out a rate that is a tensor on an accelerator, because reading it would wait for the device."""
    rates: list[Any] = [group.get("lr") for group in optimizer.param_groups]
    return [float(lr) for lr in rates if isinstance(lr, float | int) or _is_host_scalar(lr)]


def _is_host_scalar(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cpu and value.numel() == 1 and not value.requires_grad
