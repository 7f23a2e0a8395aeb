"""Follow each batch from the prepared loader to the optimizer step that uses it.

At `optimizer.step()`, a worker must say how many examples its gradient stands for, its *weight* in the average of all
workers. It must also say which batches are done, by the ids under which the run has assigned them, their *grants*. The
script is a plain PyTorch loop that tells neither, so this module infers both from the order of events.

Say a loop draws batches of 8, 8 and 5 examples, calls `backward()` after the first and the third, and then steps. The
weight is 13, the grants of those two batches go with the gradient, and that of the second is returned as skipped.

A *pass* is one `for` loop over the loader here, unless it is called a backward pass. The calls come in this order:

1. The loader calls `begin_pass`, and then `receive` before it yields each batch.
2. The script makes backward passes, which hooks only count. Each `history.poll()` assigns the new ones to batches.
3. The `Stepper` calls `take_weight` at each `optimizer.step()`.
4. The loader calls `after_batch` when the loop asks for the next batch, `finish_pass` if there is none, and
   `leave_pass` however the loop ends.
"""

from collections.abc import Sequence
from typing import Any

from paceline.errors import DataError
from paceline.protocol.worker.requests import CutShort, WorkerProtocol
from paceline.train.data.batch_grants import BatchGrants
from paceline.train.data.batch_history import BatchHistory
from paceline.train.data.batch_weigher import BatchWeigher
from paceline.train.data.gradient_tracker import GradientTracker


class InFlightBatches:
    """The state of a worker's training loop, which its loader and its `Stepper` share.

    A batch belongs to an optimizer's step if one of the backward passes since its last step is assigned to that batch.
    A loop may therefore skip a batch, accumulate several, or use one in several steps. The rules are:

    - A backward pass is for the batch that was drawn last.
    - If the loop draws several batches and only then computes, each backward pass is for one of them.
    - Gradients that the script sets without a backward pass cover all batches since the last step.
    - A step without gradients has weight 0.

    Attributes:
        history: Applies these rules, and has a record of each batch that may still enter a step.
        weigher: Turns a step's batches into its weight.
        grants: Sorts the grants into used and skipped ones.
        steps: The number of optimizer steps that used a batch.
        is_last: Set by the loader if no batch follows for now. `worker.accumulate` must then step with this one.
        is_evaluating: Set by the loader if the current batch was drawn with gradients disabled. All workers then have
            the same batch.
        awaits_micro_batches: Set by the `Stepper` while `worker.accumulate` needs further ones for its step.
        is_batch_used: For `SyncBatchNorm`: whether the current batch has had a step, or a backward pass through it.
        used_unsaved_gradients: For a warning: whether the last step used gradients from before a point at which a
            checkpoint could be taken. No checkpoint contains gradients, so a resumed run would lack them.
    """

    def __init__(self, protocol: WorkerProtocol | None = None, usual_size: float = 1.0) -> None:
        self.history = BatchHistory(usual_size)
        self.weigher = BatchWeigher(self.history)
        self.grants = BatchGrants(self.history)
        self.steps = 0
        self.is_last = False
        self.awaits_micro_batches = False
        self.is_evaluating = False
        self.is_batch_used = True
        self.used_unsaved_gradients = False
        self._protocol = protocol or WorkerProtocol()
        """The worker's conversation with the run, which knows whether training has ended."""
        self._has_stepped_in_pass = False
        """Whether a step has used a batch of this pass."""
        self._steps_at_batch: int | None = None
        """The value of `steps` when the loop received its latest batch, or None before this pass's first."""

    def watch(self, trackers: Sequence[GradientTracker]) -> None:
        """Set the gradient tracker of each optimizer. `prepare` calls this."""
        self.history.trackers = trackers

    @property
    def stopped(self) -> bool:
        """Whether training has ended for this worker: no batch follows."""
        return self._protocol.stopped

    @stopped.setter
    def stopped(self, stopped: bool) -> None:
        self._protocol.stopped = stopped

    @property
    def is_cut_short(self) -> bool:
        """Whether training has ended because the user has stopped the run."""
        return self._protocol.stopped and self._protocol.is_run_stopped

    def raise_if_cut_short(self) -> None:
        """End the script, whose later code would take a partly trained model for the result.

        Each call that can learn of the stop does this before it returns, so that no loop ends as if it had finished.
        """
        if self.is_cut_short:
            raise CutShort

    # The events of a loop ---------------------------------------------------------------------------------------------

    def begin_pass(self) -> None:
        self._has_stepped_in_pass = False
        self._steps_at_batch = None
        self.history.pass_index += 1

    def receive(self, batch: Any, examples: int | None, grant: int | None, order_digest: str) -> Any:
        """Record a batch of the loader, and return the batch for the loop.

        Args:
            batch: The data.
            examples: The number of examples that the sampler has chosen for it, if that is known.
            grant: Its id, if the run has assigned it.
            order_digest: A hash of the data's order, which the processes of a split worker compare.
        """
        self.add(self.weigher.size_of(batch, examples), grant)
        return batch

    def add(self, size: float, grant: int | None) -> None:
        """Record a batch of a known size that the loop is about to receive."""
        self.history.poll()  # The backward passes so far belong to earlier batches.
        is_first_of_pass = self._steps_at_batch is None
        if not is_first_of_pass and self.is_between_steps:
            self.history.mark_save_point()  # A checkpoint could be taken here. See `used_unsaved_gradients`.
        examples = size if self.weigher.has_rows else None  # Otherwise the size is only assumed.
        self.history.add(size, grant, examples=examples)
        self._steps_at_batch = self.steps
        self.is_evaluating = False
        self.is_batch_used = False

    def take_weight(self, optimizer_index: int = 0) -> float:
        """Record an optimizer step, add the grants of its batches to `grants.used`, and return their weight.

        Raises:
            ModelError: A backward pass has added to gradients that were clipped already.
            DataError: The batch is one that every worker has, because it was drawn for an evaluation.
        """
        history = self.history
        history.trackers[optimizer_index].check_clipped()
        self.is_batch_used = True
        if self.is_evaluating:
            raise DataError(
                "optimizer.step() used a batch that was drawn with gradients disabled, and is therefore not sharded",
                "start the training loop outside torch.no_grad()",
            )

        history.poll()
        used = history.used_by_step(optimizer_index)
        if any(batch.pass_index == history.pass_index for batch in used):
            self._has_stepped_in_pass = True
        if used:
            self.steps += 1
        self.used_unsaved_gradients = history.take_unsaved(optimizer_index)
        self.grants.collect_used(used)
        weight = self.weigher.weigh_step(optimizer_index, used)

        history.mark_stepped(optimizer_index, used)
        self.grants.collect_skipped()  # The records that are dropped next may still hold their grants.
        history.drop_finished()
        return weight

    def finish_pass(self) -> None:
        """Record that the loader is exhausted. Later steps use other data, and get the usual batch size as weight."""
        self.history.poll()
        self.history.add_placeholder()
        self.weigher.is_filler = False  # The last batch may have been a copy of another worker's, without weight.

    def leave_pass(self) -> None:
        """Record that the loop has left the pass.

        Later backward passes still count for its last batch, as they must after `batch = next(iter(loader))`.
        """
        self.history.is_at_batch = False

    # Where the loop stands --------------------------------------------------------------------------------------------

    @property
    def is_between_steps(self) -> bool:
        """Whether the loop has received no batch since its last complete step, or since the start of the pass."""
        if self.awaits_micro_batches:
            return False
        is_before_first_batch = self._steps_at_batch is None
        return is_before_first_batch or self.steps != self._steps_at_batch

    @property
    def is_training_pass(self) -> bool:
        """Whether a step has used a batch of this pass, or the next step will."""
        self.history.poll()
        return self._has_stepped_in_pass or self.history.pass_has_gradients()

    @property
    def has_batches_left_to_compute(self) -> bool:
        """Whether the loop holds batches that it will compute only once the loader has ended.

        A loop that draws four batches and then computes them still holds two when a loader of ten ends.
        """
        return self.is_training_pass and self.history.has_batches_drawn_ahead()

    @property
    def has_unused_gradients(self) -> bool:
        """Whether this pass has computed gradients of a batch that no step of their optimizer has used."""
        self.history.poll()
        return self.history.pass_awaits_step()

    @property
    def has_pending_work(self) -> bool:
        """Whether the loop is at a batch, or has yet to step on earlier ones. It may then step after `stopped`.

        Outside a pass, the newest record collects the backward passes on any other data, so only earlier ones count.
        """
        self.history.poll()
        return self.history.is_at_batch or self.history.earlier_batch_awaits_step()

    # A split worker runs the loop in several processes, called ranks. `SplitInFlightBatches` overrides these methods to
    # make them agree. A worker that is one process has nothing to do.

    def after_batch(self) -> None:
        """Record that the loop asks for another batch."""

    def pool(self, place: str, extra: Any = None) -> list[Any]:
        """Let the ranks share what they have observed, at a named `place` in the script. Return each rank's `extra`."""
        return [extra]

    def from_leader(self, value: Any) -> Any:
        """Return the value of the worker's first rank."""
        return value

    def align(self, batch: Any) -> Any:
        """Return the batch that the ranks share, for a loader that a library reads."""
        return batch
