"""Compute the weight of a worker's gradient in the average of all workers.

A loss is a mean over a batch, so the average equals one process's gradient only if each worker's gradient is weighted
by the size of its batches. That size is their number of examples, unless the script *states* a weight with
`worker.weight`, such as its number of tokens. Reports count examples in either case, so both numbers are kept.

`InFlightBatches` calls `size_of` for each batch of the loader, and `weigh_step` at each `optimizer.step()`. In between,
the script or a library's loop may call `add_weight`.
"""

from collections.abc import Sequence, Sized
from typing import Any

from torch import Tensor

from paceline.model import trees
from paceline.train.data.batch_history import Batch, BatchHistory
from paceline.utils.log import notice

UNCOUNTED = (
    "half or more of the batches had no backward pass of their own, so they do not count in their step's weight. If "
    "the loop merges batches or draws them ahead, call worker.weight(examples)"
)
UNSIZED = (
    "a batch holds no tensor or array that tells its size, so it counts as one example. If batches differ in size, "
    "call worker.weight(examples) for each"
)

UNCOUNTED_STEPS = 3
"""The number of steps with uncounted batches before the warning."""


class BatchWeigher:
    """Weighs the batches of a `BatchHistory`, and warns if a weight is probably wrong.

    Attributes:
        is_filler: Whether the current batch is a copy of another worker's, so that no stated weight counts.
        is_weighted: Whether the script has ever stated a weight.
        has_rows: Whether the size of the last batch was counted, and not assumed.
        library_examples: The rows of the batch that a library's loop, such as Trainer's, computes. A filler has 0.
        step_examples: The rows of the dataset behind the last result of `weigh_step`.
        step_sizes: The batch sizes behind that result. It is empty if the script stated the weight.
    """

    def __init__(self, history: BatchHistory) -> None:
        self.is_filler = False
        self.is_weighted = False
        self.has_rows = True
        self.library_examples: int | None = None
        self.step_examples = 0.0
        self.step_sizes: set[float] = set()
        self._history = history
        self._has_unsized_batch = False
        self._uncounted_steps = 0
        self._uncounted_surplus = 0
        """The number of batches that no step has counted, minus the number of those that one has."""

    # Before the step --------------------------------------------------------------------------------------------------

    def size_of(self, batch: Any, examples: int | None) -> int:
        """Count a batch's examples. `examples` is the number that the sampler has chosen for it, if that is known."""
        self.has_rows = examples is not None or trees.first_shape(batch) is not None
        if not self.has_rows and isinstance(batch, Sized) and not isinstance(batch, Tensor | str):
            # The warning waits for the step, because the script may yet state a weight.
            self._has_unsized_batch |= len(batch) > 1
        return trees.count_examples(batch, examples)

    def add_weight(self, amount: float) -> None:
        """Add to the stated weight of the current batch."""
        self.is_weighted = True
        if self.is_filler:
            amount = 0.0
        current = self._history.current
        current.stated_weight = (current.stated_weight or 0.0) + amount

    def add_examples(self, examples: float) -> None:
        """Add to the rows of the current step, for a loader that a library reads."""
        current = self._history.current
        current.stated_examples = (current.stated_examples or 0.0) + examples

    @property
    def has_stated_weight(self) -> bool:
        """Whether the script has given the current batch a weight that no step has used."""
        return self._history.current.stated_weight is not None

    @property
    def current_weight(self) -> float:
        """The weight of the current batch, as far as it is known."""
        if self.library_examples is None or self.has_stated_weight:
            return _total_weight([self._history.current])
        return self.library_examples

    def expected_weight(self, optimizer_index: int = 0) -> float:
        """During a backward pass, return the step's weight if no further batch follows."""
        return _total_weight(self._history.reached_or_current(optimizer_index))

    def pending_weight(self) -> float:
        """After a backward pass, return the weight of the batches whose gradients wait for a step."""
        self._history.poll()
        with_gradients = [batch for batch in self._history.batches if batch.reached]
        return _total_weight(with_gradients or [self._history.current])

    # At the step ------------------------------------------------------------------------------------------------------

    def weigh_step(self, optimizer_index: int, used: Sequence[Batch]) -> float:
        """Return the weight of a step on the `used` batches. Call this before the history marks them as stepped."""
        weight = _total_weight(used)
        if any(batch.stated_weight is not None for batch in used):
            self.step_sizes = set()
            # Another step on the same batches keeps this weight, unless the script states a new one for it.
            for batch in used:
                batch.size = batch.stated_weight or 0.0
                batch.stated_weight = None
        else:
            self.step_sizes = {batch.size / batch.count for batch in used if batch.count}
        self.step_examples = self._count_examples(optimizer_index, used, weight)

        if self._has_unsized_batch and not self.is_weighted:
            notice(UNSIZED)
        self._warn_if_uncounted(used)
        return weight

    def _count_examples(self, optimizer_index: int, used: Sequence[Batch], weight: float) -> float:
        for batch in used:
            if batch.stated_examples is not None:
                batch.examples = batch.stated_examples
                batch.stated_examples = None
        # A loop that concatenates batches seems to use only the last one, but states the rows of all as its weight.
        drawn = [batch for batch in self._history.batches if batch.count and optimizer_index not in batch.stepped]
        if weight == _total_examples(drawn):
            return weight
        return _total_examples(used)

    def _warn_if_uncounted(self, used: Sequence[Batch]) -> None:
        """Warn if most batches seem to be skipped: autograd cannot tell skipped batches from concatenated ones."""
        earlier = [batch for batch in self._history.batches[:-1] if batch not in used]
        uncounted = sum(batch.count for batch in earlier if not (batch.reached or batch.stepped))
        counted = sum(batch.count for batch in used if not batch.stepped)
        if uncounted:
            self._uncounted_steps += 1
        self._uncounted_surplus += uncounted - counted
        is_habit = self._uncounted_steps >= UNCOUNTED_STEPS and self._uncounted_surplus >= 0
        if is_habit and not self.is_weighted:
            notice(UNCOUNTED)


def _total_examples(batches: Sequence[Batch]) -> float:
    return float(sum(batch.size if batch.examples is None else batch.examples for batch in batches))


def _total_weight(batches: Sequence[Batch]) -> float:
    """Sum the stated weights, or the sizes if no weight was stated. One stated weight may cover all the batches."""
    stated = [batch.stated_weight for batch in batches if batch.stated_weight is not None]
    return float(sum(stated or [batch.size for batch in batches]))
