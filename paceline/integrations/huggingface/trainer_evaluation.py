"""Let machines that take turns share the batches of a Trainer's evaluation."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from accelerate.state import GradientState

from paceline.integrations.huggingface.trl_metrics import DeferredMetrics
from paceline.train.lockstep import LoaderWrapper, Lockstep


class ReadAheadLoader(LoaderWrapper):
    """Reads a group of batches before it yields the first, so that the machines can compute them at the same time.

    Trainer's loop still sees every batch and every result in one process's order.

    Args:
        turns: What `LibraryLoop.share_evaluation` has returned.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, turns: Any, metrics: DeferredMetrics) -> None:
        super().__init__(loader, lockstep)
        self._turns = turns
        self._metrics = metrics
        self._is_first = True
        self._was_read = False
        self._group: list[Any] = []
        self._results: deque[Any] = deque()

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        if self._was_read:  # Trainer keeps this loader for its callbacks.
            yield from self._loader
            return
        self._was_read = True
        state = GradientState()
        group = []
        for batch in self._loader:
            group.append(batch)
            if state.end_of_dataloader:
                # accelerate trims the results of the last batch, so it must not take an earlier one for that.
                source = state.active_dataloader
                self._group = group
                for index, each in enumerate(group, 1):
                    source.end_of_dataloader = index == len(group)
                    yield each
                group = []
            elif len(group) >= self._turns.group_size:
                self._group = group
                yield from group
                group = []
        self._group = group
        yield from group

    def predict(self, step: Callable[[Any], Any], batch: Any) -> Any:
        """Return the result of Trainer's `prediction_step` for the batch that was yielded last."""

        def compute(batch: Any) -> Any:
            with self._metrics.of_batch("eval", batch, examples=1):
                return step(batch)

        def skip(batch: Any) -> None:
            with self._metrics.of_batch("eval", batch, examples=0):
                pass

        if self._is_first:
            self._is_first = False
            return self._turns.compute_first(lambda: step(batch))
        if not self._results and self._turns.group_size:
            self._results.extend(self._turns.compute(compute, self._group, skip))
        return self._results.popleft() if self._results else step(batch)
