"""Load a coming batch one extra time, so that a machine can begin to compute it before the loop gets there.

The loop's own reading stays as it is, so an extra load must leave no trace. A loader qualifies once its real loads have
changed nothing in the dataset, and a second load of a used batch has given the same tensors. A load that then changes
the dataset or draws random numbers after all is undone, and is the last.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from paceline.model import trees
from paceline.model.passes.model_state import ModelState
from paceline.train import rng_state
from paceline.train.data.epoch_order import inner_loader

logger = logging.getLogger(__name__)

WATCHED_BATCHES = 2
"""So many real loads must have changed nothing before the first extra one."""

MAX_SNAPSHOTS = 3
"""A dataset that changes so often in a row is given up."""

MAX_COMPARED_ITEMS = 100_000
"""A dataset with more items in Python's containers would take too long to compare."""


class BatchPreview:
    """Shows the batches of a map-style loader from the current one on. Call `on_batch` with each that the loop gets."""

    def __init__(self, loader: Any) -> None:
        self._loader = inner_loader(loader)
        # The copies of the dataset in a loader's processes cannot be watched.
        self._is_possible = not self._loader.num_workers and self._loader.batch_sampler is not None
        self._is_repeatable = False
        self._current: Any = None
        self._indices_after: Callable[[int], Sequence[Any]] = lambda _: ()
        self._state: ModelState | None = None
        """That of the dataset and the collate function, from the first request for a coming batch on."""
        self._watched_batches = 0
        self._snapshots = 0
        """Those since the latest extra load."""

    def on_batch(self, batch: Any, indices_after: Callable[[int], Sequence[Any]]) -> None:
        """Take the loop's batch, and a function that returns the indices of the batch so many after it, if any."""
        self._current = batch if self._is_possible else None
        self._indices_after = indices_after
        self._watched_batches += 1

    def __call__(self, distance: int) -> Any:
        """Return the batch that comes `distance` after the current one, or None if it cannot be had."""
        if not self._is_possible:
            return None
        if distance == 0:
            return self._current
        if self._state is None or self._has_changed():
            self._take_snapshot()
        if not self._is_possible or self._watched_batches < WATCHED_BATCHES:
            return None
        if not self._is_repeatable:  # A snapshot would not show that a load rescales its example in place.
            self._is_repeatable = self._is_current(self._load(0))
            self._is_possible &= self._is_repeatable
        return self._load(distance) if self._is_possible else None

    def _has_changed(self) -> bool:
        assert self._state is not None
        return bool(self._state.changed_values()) or self._state.is_written()

    def _take_snapshot(self) -> None:
        state = ModelState(nn.Module(), [self._loader.dataset, self._loader.collate_fn])
        self._snapshots += 1
        self._watched_batches = 0
        is_cheap = self._snapshots <= MAX_SNAPSHOTS and state.count_items() <= MAX_COMPARED_ITEMS
        self._is_possible = is_cheap and not state.holds(Iterator)  # Nothing shows the position of a stream or a file.
        self._state = state.copy_values() if self._is_possible else None

    def _is_current(self, batch: Any) -> bool:
        loaded = trees.dense_tensors(batch)
        current = trees.dense_tensors(self._current)
        pairs = zip(loaded, current, strict=True)
        return len(loaded) == len(current) and all(torch.equal(one.to(other.device), other) for one, other in pairs)

    def _load(self, distance: int) -> Any:
        indices = list(self._indices_after(distance))
        if not indices:
            return None
        self._snapshots = 0
        # Without a generator of its own, a loader would draw a seed from the global one.
        loader = DataLoader(
            self._loader.dataset,
            batch_sampler=[indices],
            collate_fn=self._loader.collate_fn,
            generator=torch.Generator(),
        )
        random_states = rng_state.states()
        batch = None
        try:
            batch = next(iter(loader))
        except Exception:  # The real load raises it again.
            logger.debug("a coming batch cannot be loaded", exc_info=True)
        has_drawn = rng_state.fingerprint(rng_state.states()) != rng_state.fingerprint(random_states)
        if not (has_drawn or self._has_changed()):
            return batch
        assert self._state is not None
        self._state.restore()
        rng_state.restore(random_states)
        self._is_possible = False
        return None
