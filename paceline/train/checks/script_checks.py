"""All checks of one worker's script, and the moments of a training step at which each runs.

Some loops are right in one process, and silently give another result once gradients are averaged over workers. A loss
with `reduction="sum"` is one example. The checks watch for such loops. They warn or raise, and never change a gradient.

`prepare` switches on the checks that the job needs, and lets some of them observe the loader. The `Stepper`, which owns
the `ScriptChecks`, calls the methods below in the order in which they are listed. A *weight* is the number of examples
or tokens for which a gradient counts in the average, and a `Window` holds one optimizer's parameters and clip limits.
"""

from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paceline.errors import ScriptError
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
from paceline.train.optim.accumulation import Window
from paceline.train.optim.deferred_clipping import Clipper
from paceline.utils.log import notice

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


class ScriptChecks:
    """Holds the checks, and tells them what the script does. `count_steps` returns the worker's steps so far.

    Attributes:
        loader: Finds a loop that bypasses the prepared loader.
        padding: Finds padded targets in a script that states no weight. It is active until the script states one.
        fetch_order: Finds a step that begins before its batch is drawn.
        fingerprint: Hashes the model's inputs, so that the coordinator finds workers with identical data.
        reduction: Finds a loss that is no plain mean over the batch.
        local_gradients: Finds edits of a gradient before it is averaged.
        kept_gradients: Finds a missing `zero_grad`.
        buffers: Finds buffers that a step should not average.
        masks: Finds pruning masks that were blended with those of other workers.
        random_numbers: Hashes the random generators, to find workers that draw the same numbers.
        random_hashes: That check's result. The processes of a split worker take it, to compare their own too.
        step_counters: Finds a counter of the script that falls behind when this worker has no batch for a step.
        schedules: For each optimizer, finds a learning-rate schedule that is longer than this worker's steps.
        recorders: For each optimizer, records the hyperparameters, which the coordinator compares between workers.
        has_worker_backward: Whether the script has called `worker.backward`.
    """

    def __init__(self, context: WorkerContext, count_steps: Callable[[], int]) -> None:
        job = context.job
        self._context = context
        self._job = job
        self._count_steps = count_steps

        averages_batches = job.max_workers * job.accumulate * job.parallel.fsdp > 1
        self.padding = PaddingCheck(is_active=averages_batches)
        self.reduction = ReductionCheck(is_active=averages_batches, report=self.report)
        self.local_gradients = LocalGradientCheck(count_steps, self.report)
        # The lambda looks the exchange up each time, because `prepare` may replace it.
        self.buffers = AveragedBufferCheck(
            self.report, wait=lambda: context.exchange.wait(), can_trace=job.parallel.ranks == 1
        )
        self.masks: BlendedMaskCheck | None = None
        self.recorders: list[SettingsRecorder] = []
        self.random_hashes: dict[str, str] = {}
        self.has_worker_backward = False
        self._attempts = 0
        """The calls of `optimizer.step()`, of which a loss scaler has skipped `_overflows`."""
        self._overflows = 0
        self._has_warned_of_sizes = False
        self.begin_phase()

    def report(self, what: str, fix: str) -> None:
        """Warn of something that may change one process's result, or raise if the job's `on_mismatch` says so."""
        mode = self._job.on_mismatch
        if mode != "ignore":
            rank = self._context.rank
            notice(Difference(ScriptError(what, fix), (rank, rank)).warning(mode))

    def _report_obstacle(self, what: str, fix: str) -> None:
        """Report a habit of the loop that no checkpoint captures. A resume then stops, and a restart begins anew."""
        obstacles = self._context.state.components.obstacles
        if (what, fix) not in obstacles:
            obstacles.append((what, fix))
        self.report(what, fix)

    def begin_phase(self) -> None:
        """Renew the checks that follow the loader and the optimizers of one call of `prepare`."""
        self.loader = LoaderCheck()
        self.fetch_order = FetchOrderCheck(self._report_obstacle)
        self.fingerprint: InputFingerprint | None = None
        self.kept_gradients = KeptGradientCheck(self._report_obstacle)
        self.random_numbers = RandomNumberCheck()
        self.step_counters = StepCounterCheck(self._context.rank, self._count_steps, self.report)
        self.schedules: list[ScheduleLengthCheck] = []

    def watch_hooks(self, model: nn.Module) -> None:
        """Warn if a hook of the script changes a gradient that is averaged afterwards."""
        job = self._job
        workers_average = job.max_workers > 1 and job.when.in_step and not job.uses_local_steps
        if workers_average or job.parallel.fsdp > 1:
            watch_hooks(model, self.report)

    # The backward pass ------------------------------------------------------------------------------------------------

    def before_backward(self, loss: Any) -> None:
        if self._count_steps() == 0 and self._job.parallel.ranks == 1:
            # The script may have added hooks since `prepare`.
            self.watch_hooks(self._context.prepared_model("backward"))
        self.reduction.before_backward(loss)
        self.fetch_order.before_backward(loss)
        self.kept_gradients.before_backward()

    def after_backward(self) -> None:
        self.kept_gradients.after_backward()
        if self.local_gradients.is_active and self._context.shares_steps:
            self.local_gradients.after_backward()

    # In `optimizer.step()`, before the gradient is sent ---------------------------------------------------------------

    def check_unused_settings(self, is_accumulating: bool) -> None:
        """At a run's first step, raise ScriptError for a setting that needs a call which the script has not made."""
        if self._attempts or self._count_steps():  # A resumed run keeps the settings that it was saved with.
            return
        job = self._job
        if job.machines > 1 and job.accumulate > 1 and not is_accumulating:
            what = f"accumulate = {job.accumulate} has no effect on a step outside `with worker.accumulate():`"
            raise ScriptError(what, "put each batch's pass and step inside that block, or leave accumulate out")
        if job.parallel.shares and job.parallel.micro_batches > 1 and not self.has_worker_backward:
            what = f"micro_batches = {job.parallel.micro_batches} has no effect with shares and loss.backward()"
            raise ScriptError(what, "call worker.backward() to divide a share, or leave micro_batches out")

    def count_attempt(self, has_overflowed: bool) -> None:
        """Count a call of `optimizer.step()`, for the warning in `on_finish`."""
        self._attempts += 1
        if has_overflowed:
            self._overflows += 1

    def check_batches(self, optimizer_index: int) -> None:
        """Check the batches that have just been weighed for an optimizer's step."""
        self._warn_if_window_is_uneven()
        if self._context.in_flight.used_unsaved_gradients and self._context.state.saves:
            what, fix = UNSAVED_GRADIENTS
            self._report_obstacle(what.format(optimizer_index), fix)

    def _warn_if_window_is_uneven(self) -> None:
        """Warn if a script that accumulates by hand adds up batches of different sizes.

        A sum of means has one weight in the average, so all workers' batches must be in the same proportion.
        """
        context = self._context
        sizes = context.in_flight.weigher.step_sizes
        if len(sizes) < 2 or context.loader is None:
            return
        if self._has_warned_of_sizes or not context.shares_steps:
            return
        spec = context.loader.source.spec
        workers = self._job.max_workers
        even_share_of_remainder = spec.examples % (spec.batch * workers) / workers
        if sizes != {spec.batch, even_share_of_remainder}:
            self._has_warned_of_sizes = True
            what, fix = UNEVEN_WINDOW
            self.report(what.format(max(sizes), min(sizes)), fix)

    def record_settings(self, optimizer_index: int) -> None:
        if self.recorders:
            self.recorders[optimizer_index].on_step(self._context.shares_steps)

    def check_masks(self) -> None:
        """Check the pruning masks between exchanges. If every step averages them, `buffers` covers them instead."""
        if self.masks is not None and not self._context.shares_steps:
            self.masks.check(self._context.exchange.version)

    # In `optimizer.step()`, after the update --------------------------------------------------------------------------

    def is_summed_loss_harmless(self, optimizer: Optimizer | None, window: Window, clipper: Clipper) -> bool:
        """Return whether the step has a summed loss, and still equals one process's. Call it before `window.clear`.

        Averaging summed losses makes the gradient too small. An optimizer like Adam undoes that if the factor is the
        same in every step, and if no clipping depends on the gradient's size.
        """
        if not self.reduction.has_sums or optimizer is None:
            return False
        job = self._job
        is_clipped = window.max_norm or window.max_value or clipper.is_immediate or clipper.was_called
        is_elastic = job.max_workers > job.workers
        if is_clipped or is_elastic or job.accumulate > 1:
            return False
        return self._has_equal_shares() and is_scale_invariant(optimizer)

    def _has_equal_shares(self) -> bool:
        """Return whether all processes that read data get equally many examples in each step."""
        job = self._job
        loader = self._context.loader
        if loader is None or not loader.source.spec.examples:
            return self.reduction.is_usual_size(self._examples_per_reader())
        spec = loader.source.spec
        full_steps, remainder = divmod(spec.examples, spec.batch * job.workers)
        if spec.drop_last or remainder == 0:
            return len(loader.source) == full_steps
        readers = job.workers * job.parallel.fsdp
        is_divided_evenly = remainder % readers == 0 and remainder >= MIN_SPLIT_BATCH * readers
        return is_divided_evenly and len(loader.source) == full_steps + 1

    def _examples_per_reader(self) -> float:
        """Return the step's examples in one process. With FSDP, each of a worker's processes reads its own batch."""
        return self._context.in_flight.weigher.step_examples / self._job.parallel.fsdp

    def check_schedule(self, optimizer_index: int) -> None:
        """Call this while the step's grants are still known: their number shows accumulation by hand."""
        if self.schedules:
            batches = max(self._job.accumulate, len(self._context.in_flight.grants.used))
            self.schedules[optimizer_index].on_step(batches)

    def after_step(self, optimizer_index: int, window: Window, weight: float, is_sum_harmless: bool) -> None:
        """Run the checks that need a whole step, before the `Stepper` counts it."""
        context = self._context
        if weight and self._count_steps() == 0:
            self._send_unweighted_rows()
        self.padding.on_step()
        self.fetch_order.on_step()
        self.kept_gradients.on_step(optimizer_index, window.parameters)
        hashes = self.random_numbers.on_step(context.epoch)
        if hashes:
            context.client.send(m.RandomStates(hashes))
            self.random_hashes = hashes
        self.reduction.on_step(
            self._examples_per_reader(), needs_weight=self.padding.is_active, ignores_scale=is_sum_harmless
        )
        if weight and context.loader is not None:
            self.loader.on_step(context.loader.is_iterating, optimizer_index)

    def _send_unweighted_rows(self) -> None:
        """Let the coordinator compare the workers' first batches, if all of them count alike in the average.

        A script that slices its own data may give the workers unequal batches, whose weights only it knows.
        """
        context = self._context
        rows = 0 if self.fingerprint is None else self.fingerprint.first_rows
        is_unweighted = context.loader is None and not context.in_flight.weigher.is_weighted
        is_compared = self._job.on_mismatch != "ignore" and self._job.parallel.ranks == 1 and context.shares_steps
        if rows and is_unweighted and is_compared:
            context.client.send(m.UnweightedRows(rows))

    # The end of an epoch, of a training phase, and of the run ---------------------------------------------------------

    def on_missed_step(self) -> None:
        """Note that the other workers have made an epoch's last step without this one, which had no batch for it."""
        self.local_gradients.forget_weights()
        if self._job.on_mismatch != "ignore":
            self.step_counters.on_missed_step(self._context.prepared_model("step"))

    def finish_recording(self) -> None:
        """Let the message that ends this training phase carry the settings of its last steps."""
        while self.recorders:
            self.recorders.pop().finish()

    def on_finish(self) -> None:
        """At the end of a run, report what awaited a further step, and whether loss scaling left out most batches."""
        self.local_gradients.on_finish()
        self.buffers.on_finish()
        if 2 * self._overflows > self._attempts:
            notice(
                f"{self._overflows} of {self._attempts} batches were left out, because their scaled gradients "
                "overflowed. The loss scale halves at each overflow, so train for longer, reduce the loss, or use bf16"
            )
