"""A training step on `machines`. `MachinesStepper` has its five parts in their order.

Every machine runs the whole script, and reads every batch. The script's loop, or its library's, makes the calls:

1. **Take the batches.** `take_batches` plans which machine computes each of them.
2. **Compute our own.** `take_pass` tells the library whether a batch is this machine's. It skips the others.
3. **Sum.** `step` completes the sum of the gradients, which has begun during the last backward pass.
4. **Check.** The machines share one report each, and compare them.
5. **Step.** Every machine steps its optimizer, and all act on the times in the reports.

A loop that does not offer its batches makes only the last three. Its calls of the model then arrive at
`choice/adaptive_model.py`, which shares them. Clipping needs the sum too, so a script that clips completes it sooner.

The links may be slow, so a step has a single round trip besides the sum: that of the reports.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from torch import nn

from paceline.errors import PacelineError
from paceline.machines.batches import OFFER_BYTES
from paceline.machines.choice.frozen_search import FrozenSearch
from paceline.machines.choice.repeated_work import RepeatedWork
from paceline.machines.exchange.worker import MachinesExchange
from paceline.machines.model import MachinesModel
from paceline.machines.same_result.comparisons import SameResult
from paceline.machines.turns.black_box import LibraryPass
from paceline.machines.turns.rotation import size_of
from paceline.model import trees
from paceline.split.exchange.worker import Inspection
from paceline.split.loop.step import SplitStepper, StepReport
from paceline.split.sharing.loss_record import LossSummary
from paceline.sums.auto_codec import SumTimes
from paceline.train.context import WorkerContext


class MachineReport(StepReport):
    """What a machine tells the others at `optimizer.step()`, besides the report of any rank.

    Attributes:
        inspection: A hash of its hyperparameters and the name of any gradient that is not finite. It is None while the
            gradients are not final.
        loss: What the script's loss has contributed on this machine, if the machines compare that.
        times: The times of this step, if the machines are reviewing their way.
        sum_times: The times of this step's gradient sums, if the machines are choosing how to round gradients.
    """

    inspection: Inspection | None
    loss: LossSummary | None
    times: Any
    sum_times: SumTimes | None


class MachinesStepper(SplitStepper):
    """Makes the steps of one machine. All machines make each call together.

    Attributes:
        split: The model, which `prepare` sets.
        frozen_models: Models from `worker.prepare_frozen`, which wait here until `prepare` has made `split`.
        frozen_search: Finds the frozen modules that an unmodified program has not prepared.
        same_result: Compares this machine with the others, if there are any.
        repeated_work: Times the script's own code between steps, which every machine repeats. Only the leader of
            `paceline run` has one.
    """

    split: MachinesModel

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self.frozen_models: list[nn.Module] = []
        self.frozen_search: FrozenSearch | None = None
        self.same_result: SameResult | None = None
        self.repeated_work: RepeatedWork | None = None

    def take_batches(self, count: int, batches: Sequence[Any]) -> None:
        """Take the number of passes in a library's steps, and plan who computes the `batches` if a step begins now."""
        self.split.shared.gradients.expected_passes = count
        if batches:
            self.split.shared.step_batches = batches
        if self.split.adaptive is not None:
            self.split.adaptive.expect_passes(count, [size_of(batch) for batch in batches])

    def take_pass(self, batch: Any) -> LibraryPass | None:
        """Give a batch to one machine. Return None if every machine must run the library's code for it."""
        adaptive = self.split.adaptive
        if adaptive is None:
            return None
        # Machines meet to compare a large batch. Unless the library has read the step's batches ahead, only the
        # careful path overlaps those waits, with its queued backward passes.
        is_large = sum(each.nbytes for each in trees.dense_tensors(batch)) > OFFER_BYTES
        if is_large and not adaptive.arrangement.pass_sizes:
            return None
        taken = adaptive.take_pass(batch)
        if taken is not None:
            # Only the owner's hooks will see the model's call, and all machines must count it alike.
            taken.scope.enter_context(self._in_flight.model_calls.as_one_pass(batch))
        return taken

    def step(self, optimizer_index: int, skipped: bool = False) -> None:
        """Sum, check and step. If a loss scaler has `skipped` the step on one machine, all skip it."""
        with self._stepping(optimizer_index):
            if self.is_in_accumulate:
                # The final gradients exist only after `_update` has added those of the accumulation window. The
                # exchange then inspects them in a round trip of its own.
                reports = self._check(optimizer_index, skipped, inspection=None)
                self.split.finish_gradients()
            else:
                inspection = self._sum(optimizer_index)
                reports = self._check(optimizer_index, skipped, inspection)
            with self.split.late.updating(self._ends_iteration(optimizer_index), self._is_last_step(optimizer_index)):
                self._update(optimizer_index, reports)
            self._settle_rounding(optimizer_index, reports)
            self._review_stages(reports)
            self._review_way(reports)

    def on_zero_grad(self, optimizer_index: int) -> None:
        super().on_zero_grad(optimizer_index)
        self.split.late.on_zero_grad()

    def _sum(self, optimizer_index: int) -> Inspection:
        """Complete the sum of the gradients, and inspect it."""
        # `finish_gradients` times its own sums as overhead. This block makes the inspection count as overhead too.
        with self.split.timing_overhead():
            self.split.finish_gradients()
            return self._exchange_of_phase.inspect(optimizer_index)

    def _check(self, optimizer_index: int, skipped: bool, inspection: Inspection | None) -> list[MachineReport]:
        """Share the machines' reports, and act on all of them if they disagree. A check of each step belongs here."""
        model = self.split
        is_timed = self._ends_iteration(optimizer_index)
        with model.late.agreed_weights() if self._replicated.is_due(self.count) else contextlib.nullcontext():
            report = self._report(skipped)
        own = MachineReport(
            **msgspec.structs.asdict(report),
            inspection=inspection,
            loss=model.shared.loss_record.take(),
            times=model.adaptive.take_times() if model.adaptive is not None and is_timed else None,
            sum_times=model.compression.take_times() if model.compression is not None and is_timed else None,
        )
        reports = self._share(optimizer_index, own, MachineReport)
        if self.same_result is None:
            self._compare(reports)
        else:
            self._compare(reports, on_difference=self.same_result.report)
            with model.timing_overhead():
                self.same_result.before_update([each.loss for each in reports], self.count)
        self._exchange_of_phase.inspections = [each.inspection for each in reports if each.inspection is not None]
        return reports

    def _settle_rounding(self, optimizer_index: int, reports: Sequence[MachineReport]) -> None:
        """Keep or drop the sum's rounding errors, and choose the bits of the next sums from the times of this one.

        If a gradient of 0.26 is sent as 0.25, the error of 0.01 is added to the next gradient. But a gradient that
        the update has not used must leave no trace.
        """
        compression = self.split.compression
        if compression is None:
            return
        parameters = self.windows[optimizer_index].parameters.values()
        if self.is_gradient_dropped or any(each.is_skipped for each in reports):
            compression.on_rejected(parameters)
        else:
            compression.on_applied(parameters)
        sum_times = [each.sum_times for each in reports if each.sum_times is not None]
        if sum_times:
            compression.after_step(sum_times, self._exchange_of_phase.keeps_weights)

    def _review_way(self, reports: Sequence[MachineReport]) -> None:
        """Give the step's times to the machines' chooser, which may change their way and move parameters."""
        adaptive = self.split.adaptive
        if adaptive is None or reports[0].times is None:
            return
        has_accumulated_gradients = any(window.weight for window in self.windows)
        if not has_accumulated_gradients:  # Parameters must not move before those are used.
            adaptive.after_step([each.times for each in reports])

    @contextlib.contextmanager
    def _stepping(self, optimizer_index: int) -> Iterator[None]:
        """Keep a step out of the time of the script's own code, and tell the other machines if it raises."""
        repeated_work = self.repeated_work
        ends_iteration = self._ends_iteration(optimizer_index)
        try:
            with contextlib.nullcontext() if repeated_work is None else repeated_work.excluding():
                yield
        except Exception as error:
            # paceline's own errors end or restart the run. The script may catch any other, after which the weights may
            # differ between machines.
            if not isinstance(error, PacelineError):
                self.split.mesh.on_exception(error, "optimizer.step()")
            raise
        if self.frozen_search is not None and not self.frozen_search.is_over:
            if ends_iteration:
                self.frozen_search.after_step()
        elif repeated_work is not None and ends_iteration:  # Only now is it known which work stays repeated.
            repeated_work.after_step()

    def _ends_iteration(self, optimizer_index: int) -> bool:
        """Return whether this is the last optimizer's step on the last micro-batch. Times are taken only there."""
        return optimizer_index == len(self.windows) - 1 and self.is_last_micro_batch

    def _is_last_step(self, optimizer_index: int) -> bool:
        """Return whether the script has said that its training ends with this step."""
        steps = self._context.exchange.steps[optimizer_index] + 1
        return self._ends_iteration(optimizer_index) and steps == self.expected.total_steps

    @property
    def _exchange_of_phase(self) -> MachinesExchange:
        """Each training phase has its own exchange."""
        exchange = self._context.exchange
        assert isinstance(exchange, MachinesExchange)
        return exchange
