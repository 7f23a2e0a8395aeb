"""Split a loader so that every worker gets the same number of batches and every example counts once."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from paceline.errors import DataError
from paceline.integrations.lockstep import BatchInfo, Lockstep
from paceline.integrations.loss_weight import has_padding
from paceline.members.ledger import LEAST_SHARE
from paceline.train.drawn import size_of
from paceline.train.order import Chance, Sampling, copy_of, digest, draw_as
from paceline.train.source import SEEDS, Draws

CHECKED_BATCHES = 20
"""Only the first batches of an epoch are searched for padding, because the search waits for the device."""


def split(examples: Sequence[Any], batch_size: int, world: int) -> list[list[Any]]:
    """Split a global batch evenly among at most `world` workers. Batch norm fails on one example, so avoid that size.

    >>> split(range(5), batch_size=4, world=2), split(range(3), batch_size=4, world=2)
    ([[0, 1], [2, 3, 4]], [[0, 1, 2]])
    """
    size = len(examples)
    count = max(-(-size // batch_size), min(world, size // LEAST_SHARE))
    return [list(examples[size * i // count : size * (i + 1) // count]) for i in range(count)]


class ShardedLoader:
    """One worker's shard of `loader`. Other attributes are those of `loader`.

    If the last global batch has nothing for this worker, it gets a filler: worker 0's batch, which counts for nothing.
    `pending` describes the batches that were yielded, oldest first; the training loop removes them. With
    `split_batches`, the loader's batch size is the global one.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool = False, epoch: int = 0) -> None:
        self.unsharded = loader
        if not split_batches:  # Otherwise the global batch does not depend on the job.
            loader = lockstep.worker.apply_batch_size(loader)
        self._loader = loader
        self.pending: deque[BatchInfo] = deque()
        self._lockstep = lockstep
        self._epoch = epoch - 1
        self._window_spans_epochs = False
        self._sizes: deque[int | None] = deque()
        self._sampling: Sampling | None = None
        self._global_batch = world = lockstep.world
        if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset):
            copy, inner = copy_of(loader)
            sampling = Sampling.of(inner)
            count = sampling.count(self._seed)
            if count is not None and not sampling.is_lasting(count, loader.dataset):
                self._loader, self._sampling = copy, sampling
                self._global_batch = sampling.batch * (1 if split_batches else world)
                draws = Draws(getattr(inner, sampling.name), self._indices)
                vars(inner).update({sampling.name: draws, "in_order": True})
        if split_batches and (self._sampling is None or self._global_batch % world):
            fix = f"use a dataset with a length and a batch_size that is a multiple of {world}"
            raise DataError(f"split_batches=True cannot divide this loader's batches among {world} workers", fix)
        if self._sampling is not None and not len(self):
            what = f"The dataset does not fill one global batch of {self._global_batch} examples"
            raise DataError(what, "use a smaller batch size, fewer workers or drop_last=False")

    def __getattr__(self, name: str) -> Any:
        if name == "_loader":
            raise AttributeError(name)
        found = getattr(self._loader, name)
        return found.original if isinstance(found, Draws) else found

    def __len__(self) -> int:
        if self._sampling is None:
            return -(-len(self._loader) // self._global_batch)
        full, rest = divmod(self._sampling.count(self._seed) or 0, self._global_batch)
        return full + (rest > 0 and not self._sampling.drop_last)

    def __iter__(self) -> Iterator[Any]:
        self._epoch += 1
        self._sizes.clear()
        if not self._window_spans_epochs:
            self.pending.clear()
        self._window_spans_epochs, index = False, 0
        for index, batch in enumerate(self._stream() if self._sampling is None else self._loader):
            size = self._sizes.popleft()
            examples = size_of(batch) if size is None else size
            self.pending.append(BatchInfo(examples, index < CHECKED_BATCHES and has_padding(batch)))
            yield batch
        self._window_spans_epochs = len(self.pending) <= index  # A pass that only read the data leaves all pending.

    @property
    def _seed(self) -> int:
        return self._lockstep.worker.job.seed * SEEDS + max(self._epoch, 0)

    def _indices(self) -> Iterator[Any]:
        """Yield this worker's batches of indices, so that it loads no other examples."""
        sampling, rank, world, size = self._sampling, self._lockstep.rank, self._lockstep.world, self._global_batch
        assert sampling is not None
        draw_as(self.unsharded, self._epoch == 0)
        order = sampling.order(self._seed)
        self._compare("order of examples", order)
        for start in range(0, len(order) - (len(order) % size if sampling.drop_last else 0), size):
            drawn = order[start : start + size]
            batches = drawn if sampling.whole else split(drawn, size // world, world)
            if rank < len(batches):
                self._sizes.append(len(batches[rank]) if isinstance(batches[rank], list) else None)
                yield batches[rank]
            else:
                self._sizes.append(0)
                yield batches[0]

    def _stream(self) -> Iterator[Any]:
        """Read all batches with the same random numbers as the other workers, and keep one of each round."""
        rank, chance = self._lockstep.rank, Chance(self._seed)
        with chance:
            stream = iter(self._loader)
        for index in itertools.count():
            batches = []
            with chance:
                for batch in itertools.islice(stream, self._lockstep.world):
                    batches.append(batch)
                    if getattr(self._loader, "end_of_dataloader", False):
                        break  # accelerate closes its accumulation window by this flag, and forgets it when exhausted.
            if not batches:
                return
            if index == 0:
                self._compare("first batch", batches[0])
            self._sizes.append(None if rank < len(batches) else 0)
            yield batches[rank if rank < len(batches) else 0]

    def _compare(self, what: str, data: Any) -> None:
        if len(set(self._lockstep.gather("start of an epoch", digest(data)).values())) > 1:
            raise DataError(
                f"The training loader's {what} differs between workers in epoch {self._epoch}",
                "give every worker the whole dataset and the same seed; paceline splits it",
            )
