"""Shard data that cannot be indexed: every worker reads the whole stream, and keeps its turns."""

import contextlib
import functools
import itertools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from paceline.client.connection import Client
from paceline.protocol import messages as m
from paceline.train.data.batch_sources import (
    RESHUFFLED,
    SEEDS_PER_JOB,
    WHOLE,
    BatchSource,
    FsdpSlice,
    batches_read,
)
from paceline.train.data.epoch_order import Sampling, copy_loader
from paceline.train.data.epoch_start import EpochStart
from paceline.train.data.loader_state import END, LoaderBookmarks
from paceline.train.data.loader_views import SamplerProxy
from paceline.train.data.shared_stream import read_shared
from paceline.utils.log import notice

PEEKED_BATCHES = 10
"""The number of a stream's first batches that are cached, in case the loop only peeks at them."""

OWN_COUNT = (
    "{name} counts out {count} batches on each worker, so an epoch covers the data {readers} times. To divide its "
    "epochs, prepare a plain DataLoader with persistent_workers=True"
)


class StridedSource(BatchSource):
    """Reads all of `loader`, and keeps every `world`-th batch, starting at `rank`. Fsdp ranks take turns at those.

    All workers read with the same random numbers. The coordinator compares their first batch of each epoch.
    """

    def __init__(self, loader: Any, rank: int, world: int, seed: int, client: Client, share: FsdpSlice = WHOLE) -> None:
        super().__init__(loader)
        self.start = EpochStart(loader, is_shared=True)
        self._rank = rank
        self._world = world
        self._seed = seed
        self._client = client
        self._epoch = -1
        self._skipped = 0
        self._share = share
        self._readers = world * share.ranks
        self.bookmarks = LoaderBookmarks(loader, spacing=self._readers)
        self._fillers: deque[bool] = deque()
        self._rest: Iterator[Any] = iter(())
        self._peeked: list[Any] | None = None
        self._round_start: Any = END
        """Worker 0's batch of the current round, until this worker's turn has come."""

    def __len__(self) -> int:
        return -(-self.unsharded_len() // self._readers)

    def draw(self, epoch: int) -> Iterator[Any]:
        self._fillers.clear()
        batches = self._worker_batches(epoch)
        while group := list(itertools.islice(batches, self._share.ranks)):
            (batch,), is_filler = self._share.take(group)
            self._fillers.append(is_filler)
            yield batch

    def is_open(self, epoch: int) -> bool:
        return epoch == self._epoch and self._peeked is not None

    def _worker_batches(self, epoch: int) -> Iterator[Any]:
        if not self.is_open(epoch):
            self._rest = self._read(epoch)
            self._epoch = epoch
            self._peeked = []
        yield from list(self._peeked or ())
        for batch in self._rest:
            if self._peeked is not None:
                has_room = len(self._peeked) < PEEKED_BATCHES * self._share.ranks
                self._peeked = [*self._peeked, batch] if has_room else None
            yield batch

    def pop_grant(self) -> tuple[int | None, int | None]:
        return None, 0 if self._fillers and self._fillers.popleft() else None

    def find_filler(self, read: int) -> Callable[[], Any] | None:
        filler = self._round_start
        self._round_start = END
        return None if filler is END else lambda: filler

    def has_batch_after(self, read: int) -> bool:
        return read * self._readers + self._rank < self.unsharded_len()

    def position(self) -> Any:
        return [self._readers, self._offset] if self._offset else self._readers

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        self.seek(read, position)
        return self.draw(epoch)

    def seek(self, read: int, position: Any) -> None:
        """Start the next epoch at a saved position."""
        self.skip_batches(batches_read(read, position or self._world))
        self._offset = self._skipped - read * self._readers

    def skip_batches(self, batches: int) -> None:
        """Skip this many batches of the next epoch, counted over all workers."""
        self._skipped = batches

    def _read(self, epoch: int) -> Iterator[Any]:
        first = self._skipped
        self._offset = self._offset if self._skipped else 0
        self._skipped = 0
        seed = self._seed * SEEDS_PER_JOB + epoch
        on_start = functools.partial(self._on_start, epoch)
        stream = read_shared(self.bookmarks, epoch, seed, first, on_start, self.draws)
        self._round_start = END
        for turn, batch in zip(itertools.cycle(range(self._world)), stream):
            if turn == self._rank:
                self._round_start = END
                yield batch
            elif turn == 0:
                self._round_start = batch

    def _on_start(self, epoch: int, first_digest: str) -> None:
        """Let the other readers compare the hash of the epoch's first batch."""
        self.start.on_first_batch(first_digest)
        if self._readers > 1:
            self.order_digest = first_digest
        if self._world > 1:
            self._client.send(m.EpochOrder(epoch, 0, self.order_digest))


class OwnDataSource(StridedSource):
    """Shares a worker's own loader among its fsdp ranks."""

    def seek(self, read: int, position: Any) -> None:
        if position is None and read:
            notice(RESHUFFLED)
        super().seek(read, position)


class EndlessSource(BatchSource):
    """Loads every `world`-th batch of a DataLoader whose sampler is infinite or too long to list."""

    def __init__(self, loader: Any, rank: int, world: int, seed: int, client: Client, share: FsdpSlice = WHOLE) -> None:
        copy, inner = copy_loader(loader)
        super().__init__(copy)
        self._original = loader
        self._readers = world * share.ranks
        self._epoch = 0
        self._was_drawn = False
        sampler = getattr(inner, name := Sampling.of(inner).name)
        self._indices = indices = StridedSource(sampler, rank, world, seed, client, share)
        vars(inner)[name] = SamplerProxy(sampler, self._draw_indices)
        self.start = indices.start
        self.draws = indices.draws
        if share.ranks > 1:
            vars(inner)["in_order"] = True  # fillers are known by their position

    def __len__(self) -> int:
        return -(-self.unsharded_len() // self._readers)

    def draw(self, epoch: int) -> Iterator[Any]:
        self._epoch = epoch
        return self._counted(iter(self.loader))

    def _draw_indices(self) -> Iterator[Any]:
        self._was_drawn = True
        yield from self._indices.draw(self._epoch)

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Check that the batches come from this worker's indices, and that the pass is no longer than its share."""
        count = 0
        while (batch := next(batches, END)) is not END:  # A `for` loop would call iter() again.
            if not self._was_drawn:
                self.on_sampler_ignored()
            count += 1
            yield batch
        with contextlib.suppress(TypeError):  # no len()
            if self._was_drawn and count == self.unsharded_len() > len(self):
                notice(OWN_COUNT.format(name=type(self._original).__name__, count=count, readers=self._readers))

    def is_open(self, epoch: int) -> bool:
        return self._indices.is_open(epoch)

    def pop_grant(self) -> tuple[int | None, int | None]:
        self.order_digest = self._indices.order_digest
        return self._indices.pop_grant()

    def position(self) -> Any:
        return self._indices.position()

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        self._indices.seek(read, position)
        return self.draw(epoch)

    def unsharded(self) -> Any:
        return copy_loader(self._original)[0]
