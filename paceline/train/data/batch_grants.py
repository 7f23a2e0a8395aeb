"""Account for each batch that the coordinator has assigned to this worker.

The coordinator hands out each example of an epoch once. A *grant* is the id under which it has assigned a batch, and
the epoch ends only when every grant is settled. A grant is settled in one of three ways:

- It is sent with the gradient of the first optimizer step that uses its batch.
- It is returned, because the loop has skipped the batch or has left the loader.
- It is lost, because this worker timed out and the coordinator has reassigned the batch.

This module only keeps the books. The loader and the `Stepper` send the messages.
"""

from collections.abc import Sequence

from paceline.train.data.batch_history import Batch, BatchHistory


class BatchGrants:
    """Takes the grants out of the records of a `BatchHistory`, so that each is settled once.

    Attributes:
        used: The grants to send with the gradient of the current step.
    """

    def __init__(self, history: BatchHistory) -> None:
        self.used: list[int] = []
        self._skipped: list[int] = []
        self._history = history

    def collect_used(self, batches: Sequence[Batch]) -> None:
        """Add the grants of a step's batches to `used`, where those of earlier micro-batches may be waiting."""
        self.used += _take_grants(batches)

    def clear_used(self) -> None:
        """Forget the grants of a finished step."""
        self.used = []

    def collect_skipped(self) -> None:
        """After a step, set aside the grants of earlier batches of which no optimizer has gradients."""
        self._skipped += _take_grants([batch for batch in self._history.batches[:-1] if not batch.reached])

    def pop_skipped(self) -> tuple[int, ...]:
        """Remove and return the grants of the batches that the loop has skipped."""
        skipped = tuple(self._skipped)
        self._skipped = []
        return skipped

    def release(self) -> tuple[int, ...]:
        """Remove and return all grants that no step has used."""
        held = _take_grants(self._history.batches)
        return (*self.pop_skipped(), *held)

    # After a timeout --------------------------------------------------------------------------------------------------

    def mark_lost(self) -> None:
        """Record that this worker timed out. Its batches were reassigned, so no grant is left to settle."""
        self.release()
        self.clear_used()
        for batch in self._history.batches:
            batch.lost = set(range(len(self._history.trackers)))

    def is_step_lost(self, optimizer_index: int) -> bool:
        """Return whether the optimizer's current step uses reassigned batches."""
        self._history.poll()
        return any(optimizer_index in batch.lost for batch in self._history.reached_or_current(optimizer_index))

    def drop_step(self, optimizer_index: int) -> tuple[int, ...]:
        """Discard an optimizer's step, and return the grants that this worker still held."""
        self._history.forget_gradients(optimizer_index)
        for batch in self._history.batches:
            if self._history.is_at_batch:  # The other optimizers have yet to discard their steps on this batch.
                batch.lost = batch.lost - {optimizer_index}
            else:
                batch.lost = set()
        return self.release()


def _take_grants(batches: Sequence[Batch]) -> list[int]:
    """Remove and return the grants that these batches still hold."""
    grants = []
    for batch in batches:
        if batch.grant is not None:
            grants.append(batch.grant)
            batch.grant = None
    return grants
