"""The weight with which an fsdp rank's gradient enters its worker's, which is needed during the backward pass."""

from collections.abc import Callable, Sequence

from paceline.errors import DataError
from paceline.utils.log import notice

DRAWS_AHEAD = (
    "the loop seems to draw a batch before it has computed the previous one, so the fsdp ranks are weighted wrongly "
    "around a short batch. Draw each batch after the previous backward(), or set drop_last"
)


class BatchWeight:
    """Follows `worker.weight` and the loader on the fsdp rank `index`. Nothing here communicates."""

    def __init__(self, index: int) -> None:
        self.on_filler: Callable[[bool], object] = lambda _: None
        """Is told whether each batch is a filler."""
        self.is_used = False
        """Whether the current batch has had a backward pass."""
        self._index = index
        self._current = 1.0
        self._sizes: Sequence[float] = ()
        self._previous_sizes: Sequence[float] = ()
        self._stated: float | None = None
        """The sum of the amounts since the last backward pass."""
        self._is_stated = self.is_filler = self._is_mixed = False
        self._shares: set[tuple[float, ...]] = set()
        """The ranks' shares of each batch that was drawn since the last backward pass."""

    @property
    def current(self) -> float:
        """The weight of a backward pass that would start now."""
        return self._current if self._stated is None else self._stated

    def on_batch(self, sizes: Sequence[float]) -> None:
        """Start a batch of which each fsdp rank has so many examples."""
        self._previous_sizes = self._sizes
        self._sizes = sizes
        if self.is_used:
            self._shares.clear()
        self._shares.add(tuple(size / (sum(sizes) or 1) for size in sizes))
        self._current = sizes[self._index]
        self.is_filler = not sizes[self._index]
        self._stated = None
        self.is_used = self._is_stated = self._is_mixed = False
        self.on_filler(self.is_filler)

    def on_loader_end(self) -> None:
        """Weigh the ranks equally until the next batch."""
        self._shares.clear()
        self._current = 1.0
        self.is_filler = False
        self.on_filler(False)

    def add(self, amount: float) -> float:
        """Add to the stated weight. Return the amount that counts, which is 0 for a filler batch."""
        amount = 0.0 if self.is_filler else amount
        self._stated = (self._stated or 0.0) + amount
        self._is_stated = True
        return amount

    def use(self) -> float:
        """Return the weight for the running backward pass."""
        self._current = self.current
        self._stated = None
        self.is_used = self._is_mixed = True
        return self._current

    def warn_if_ahead(self, rows: int) -> None:
        """Warn if the ranks share this batch unequally, but the model got as many `rows` as the previous one had."""
        is_unequal = self._is_mixed and len(set(self._sizes)) > 1 and (not self._is_stated or 0 in self._sizes)
        if is_unequal and self._previous_sizes and 0 < self._sizes[self._index] < rows == max(self._previous_sizes):
            notice(DRAWS_AHEAD)

    def check(self, passes: int) -> None:
        """Raise DataError if the last `passes` backward passes may have been mixed with wrong weights."""
        is_mixed = self._is_mixed
        self._is_mixed = False
        if is_mixed and self._stated is not None:
            raise DataError(
                "worker.weight() came after backward(), in which the fsdp ranks have already averaged their gradients",
                "call worker.weight() before backward()",
            )
        has_filler = any(0 in shares for shares in self._shares)
        if is_mixed and passes > 1 and len(self._shares) > 1 and (has_filler or not self._is_stated):
            raise DataError(
                "the loop drew several batches before computing them, and the fsdp ranks share them unequally",
                "compute each batch before drawing the next, as `with worker.accumulate():` does, or set drop_last",
            )
