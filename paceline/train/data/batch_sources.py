"""Sources of a prepared loader's batches: the batch dispatcher, a strided stream, or the worker's own data."""

from __future__ import annotations

import functools
import itertools
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, Dataset, IterableDataset

from paceline.errors import DataError
from paceline.exchange.client.connection import Client
from paceline.log import notice
from paceline.protocol import messages as m
from paceline.train.data.epoch_order import Sampling, consume_base_seed, copy_loader, digest
from paceline.train.data.epoch_start import EpochStart
from paceline.train.data.loader_state import END, LoaderBookmarks
from paceline.train.data.loader_views import SamplerProxy, drawing_from, listed_sampling
from paceline.train.data.shared_stream import read_shared

SEEDS_PER_JOB = 1_000_003
"""An epoch's seed is `job.seed * SEEDS_PER_JOB + epoch`."""

PEEKED_BATCHES = 10
"""The number of a stream's first batches that are cached, in case the loop only peeks at them."""

Ranges = tuple[tuple[int, int], ...]


class FsdpSlice(NamedTuple):
    """Selects the share of the fsdp rank `rank`, out of `ranks`, from a worker's examples or batches."""

    rank: int = 0
    ranks: int = 1

    def take(self, items: list[Any]) -> tuple[list[Any], bool]:
        """Return this rank's items, and whether they are a filler: a rank with none must still compute, with weight 0.

        >>> FsdpSlice(1, 2).take([5, 6, 7]), FsdpSlice(1, 2).take([5])
        (([7], False), ([5], True))
        """
        size, longer = divmod(len(items), self.ranks)
        start = self.rank * size + min(self.rank, longer)
        own = items[start : start + size + (self.rank < longer)]
        return own or items[:1], not own


WHOLE = FsdpSlice()

RESHUFFLED = (
    "the run resumes with shard=False under another fsdp size. If the loader shuffles, the rest of this epoch comes in "
    "a new order"
)


class OwnDataLoader(DataLoader):
    """An integration's loader of one worker's own data. It must not be sharded, and is told each pass's `epoch`."""

    epoch = 0


class BatchSource:
    """Yields every batch of `loader`. Subclasses shard the data."""

    spec = m.DataSpec()
    speed = 1.0
    """The global batch size, relative to the one that `len()` was computed for."""
    order_digest = ""
    """A hash of the epoch's order or first batch, which must be the same on all fsdp ranks."""
    dispatch_s = 0.0
    """The time spent so far waiting for the dispatcher's assignments."""
    _offset = 0
    """Corrects the number of batches read, in an epoch that began with another number of workers or fsdp ranks."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        """The user's loader or a copy of it. The prepared loader forwards attribute access to it."""
        self.start = EpochStart(loader)
        self.bookmarks = LoaderBookmarks(loader)
        """Only sources that open their passes through it use the loader's own state."""

    def __len__(self) -> int:
        return self.unsharded_len()

    def unsharded_len(self) -> int:
        """Return the number of batches that one process would read."""
        return len(self.loader)

    def draw(self, epoch: int) -> Iterator[Any]:
        """Iterate over this worker's batches of an epoch. A second call yields the remaining or reassigned ones."""
        self._begin(epoch)
        return self._with_first_checked(iter(self.loader))

    def _begin(self, epoch: int) -> None:
        self._offset = 0
        if isinstance(self.loader, OwnDataLoader):
            self.loader.epoch = epoch

    def _with_first_checked(self, batches: Iterator[Any]) -> Iterator[Any]:
        # A `for` loop would call iter() again, which restarts some iterators.
        if (batch := next(batches, END)) is not END:
            self.start.on_first_batch(digest(batch))
        while batch is not END:
            yield batch
            batch = next(batches, END)

    def is_open(self, epoch: int) -> bool:
        """Return whether `draw` would continue the iterator of a peek."""
        return False

    def skip_epoch(self, epoch: int) -> None:
        """Skip an epoch that was completed before the checkpoint."""

    def has_batch_after(self, read: int) -> bool:
        """Return whether this worker's share is longer than `read` batches. Raises TypeError without a length."""
        return read < len(self)

    def position(self) -> Any:
        """Return the plain data that `resume` needs."""
        return [1, self._offset] if self._offset else None

    def bookmark(self, epoch: int, read: int) -> dict[str, Any] | None:
        """Return the loader's own state from within this worker's first `read` batches, if it has one."""
        return self.bookmarks.latest(epoch, _batches_read(read, self.position() or 1))

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        """Like `draw`, but start after `read` batches. By default, these are loaded again and discarded."""
        batches = self.draw(epoch)
        if position is not None:  # fsdp ranks have shared this loader
            notice(RESHUFFLED)
            self._offset = _batches_read(read, position) - read
        for _ in range(read + self._offset):
            next(batches, END)
        return batches

    def pop_grant(self) -> tuple[int | None, int | None]:
        """Return the next batch's grant (its assignment id at the dispatcher) and its examples, 0 for a filler."""
        return None, None

    def pop_unread_grants(self) -> tuple[int, ...]:
        """Return the grants of prefetched batches that the loop will not receive."""
        return ()

    def add_reassigned(self, granted: m.Batch) -> None:
        """Accept a batch that was assigned after `draw` was exhausted."""

    def unsharded(self) -> Any:
        """Return a loader over the whole data."""
        return copy_loader(self.loader)[0] if isinstance(self.loader, DataLoader) else self.loader


class UnshardedSource(BatchSource):
    """Yields every batch of a worker's own loader, and resumes through the loader's state if it has one."""

    def draw(self, epoch: int) -> Iterator[Any]:
        self._begin(epoch)
        return self._with_first_checked(self.bookmarks.open(epoch)[1])

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        if position is not None:
            return super().resume(epoch, read, position)
        self._begin(epoch)
        skipped, batches = self.bookmarks.open(epoch, read)
        batches = batches if skipped else self._with_first_checked(batches)
        for _ in range(read - skipped):
            next(batches, END)
        return batches


def _batches_read(read: int, position: Any) -> int:
    """Return how many batches of a stream all readers have consumed when each has `read` so many."""
    readers, offset = position if isinstance(position, list) else (position, 0)
    return int(read * readers + offset)


class StridedSource(BatchSource):
    """Reads all of `loader`, and keeps every `world`-th batch, starting at `rank`. Fsdp ranks take turns at those.

    All workers read with the same random numbers. The coordinator compares their first batch of each epoch.
    """

    def __init__(self, loader: Any, rank: int, world: int, seed: int, client: Client, share: FsdpSlice = WHOLE) -> None:
        super().__init__(loader)
        self.start = EpochStart(loader, is_shared=True)
        self._rank, self._world, self._seed, self._client = rank, world, seed, client
        self._epoch = -1
        self._skipped = 0
        self._share, self._readers = share, world * share.ranks
        self.bookmarks = LoaderBookmarks(loader, spacing=self._readers)
        self._fillers: deque[bool] = deque()
        self._rest: Iterator[Any] = iter(())
        self._peeked: list[Any] | None = None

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
            self._epoch, self._rest, self._peeked = epoch, self._read(epoch), []
        yield from list(self._peeked or ())
        for batch in self._rest:
            if self._peeked is not None:
                has_room = len(self._peeked) < PEEKED_BATCHES * self._share.ranks
                self._peeked = [*self._peeked, batch] if has_room else None
            yield batch

    def pop_grant(self) -> tuple[int | None, int | None]:
        return None, 0 if self._fillers and self._fillers.popleft() else None

    def has_batch_after(self, read: int) -> bool:
        return read * self._readers + self._rank < self.unsharded_len()

    def position(self) -> Any:
        return [self._readers, self._offset] if self._offset else self._readers

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        self.seek(read, position)
        return self.draw(epoch)

    def seek(self, read: int, position: Any) -> None:
        """Start the next epoch at a saved position."""
        self.skip_batches(_batches_read(read, position or self._world))
        self._offset = self._skipped - read * self._readers

    def skip_batches(self, batches: int) -> None:
        """Skip this many batches of the next epoch, counted over all workers."""
        self._skipped = batches

    def _read(self, epoch: int) -> Iterator[Any]:
        first, self._skipped, self._offset = self._skipped, 0, self._offset if self._skipped else 0
        seed, on_start = self._seed * SEEDS_PER_JOB + epoch, functools.partial(self._on_start, epoch)
        stream = read_shared(self.bookmarks, epoch, seed, first, on_start)
        yield from itertools.islice(stream, self._rank, None, self._world)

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
        self._original, self._readers, self._epoch = loader, world * share.ranks, 0
        sampler = getattr(inner, name := Sampling.of(inner).name)
        self._indices = indices = StridedSource(sampler, rank, world, seed, client, share)
        vars(inner)[name] = SamplerProxy(sampler, lambda: indices.draw(self._epoch))
        self.start = indices.start
        if share.ranks > 1:
            vars(inner)["in_order"] = True  # fillers are known by their position

    def __len__(self) -> int:
        return -(-self.unsharded_len() // self._readers)

    def draw(self, epoch: int) -> Iterator[Any]:
        self._epoch = epoch
        return iter(self.loader)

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


class DispatchedSource(BatchSource):
    """Loads the ranges of the sampler's order that the batch dispatcher assigns to this worker.

    `rounds` is the number of batches per epoch if all workers take equally many.
    """

    def __init__(self, loader: Any, sampling: Sampling, seed: int, client: Client, share: FsdpSlice = WHOLE) -> None:
        super().__init__(drawing_from(loader, sampling, self._draw))
        self.start = EpochStart(None)
        self.rounds = 0
        self._share = share
        self._original, self._sampling, self._job_seed, self._client = loader, sampling, seed, client
        self._epoch = self._shuffled_epoch = -1
        self._order_message = m.EpochOrder(-1, 0)
        self._order: Sequence[Any] = ()
        self._counted: int | None = None
        self._reassigned: m.Batch | None = None
        self._prefetched: deque[tuple[int, int | None]] = deque()
        self._has_processes = copy_loader(loader)[1].num_workers > 0
        self._granted: list[Ranges] = []
        self._replayed: list[Ranges] = []

    def __len__(self) -> int:
        return self.rounds

    def unsharded_len(self) -> int:
        return self._sampling.batch_count(len(self._order) or self.spec.examples)

    def draw(self, epoch: int) -> Iterator[Any]:
        if self._reassigned is not None:
            return iter(copy_loader(self.loader)[0])  # the loader itself is exhausted
        if epoch != self._epoch:
            self._epoch = epoch
            self._granted = []
            self._count_epoch()
        return iter(self.loader)

    def skip_epoch(self, epoch: int) -> None:
        """Shuffle anyway, because later epochs depend on the sampler's random state."""
        self._epoch = epoch
        self._count_epoch()
        self._shuffle()

    def position(self) -> Any:
        """Return this epoch's ranges if the loader has subprocesses, whose random state depends on all they loaded."""
        return [list(ranges) for ranges in self._granted] if self._has_processes else None

    def bookmark(self, epoch: int, read: int) -> None:
        """The dispatcher knows the position."""

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        """Reload earlier batches only for loader subprocesses. The dispatcher knows the position."""
        if not position:
            return self.draw(epoch)
        self._replayed = [tuple(map(tuple, ranges)) for ranges in position[:read]]
        return super().resume(epoch, read, None)

    def pop_grant(self) -> tuple[int | None, int | None]:
        return self._prefetched.popleft() if self._prefetched else (None, None)

    def pop_unread_grants(self) -> tuple[int, ...]:
        grants = tuple(grant for grant, _ in self._prefetched)
        self._prefetched.clear()
        return grants

    def add_reassigned(self, granted: m.Batch) -> None:
        self._reassigned = granted

    def unsharded(self) -> Any:
        loader, inner = copy_loader(self._original)
        sampling = self._sampling.isolated()
        vars(inner)[sampling.name] = sampling.batches(sampling.order(self._epoch_seed()))
        return loader

    def _draw(self) -> Iterator[Any]:
        """Yield the assigned batches in the sampler's format."""
        if self._shuffled_epoch != self._epoch:
            self._shuffle()
        replayed, self._replayed = self._replayed, []
        for ranges in replayed:
            yield self._items(ranges)[0]
        while (granted := self._next_grant()) is not None:
            (items, is_filler), self.speed = self._items(granted.ranges), granted.speed
            count = len(items) if isinstance(items, list | tuple) else None
            self._prefetched.append((granted.grant, 0 if is_filler else count))
            yield items

    def _items(self, ranges: Ranges) -> tuple[Any, bool]:
        """Return this rank's batch of indices from these ranges of the epoch's order, and whether it is a filler."""
        if self._has_processes:
            self._granted.append(ranges)
        items, is_filler = self._share.take([item for start, stop in ranges for item in self._order[start:stop]])
        return items[0] if self._sampling.yields_batches else items, is_filler

    def _shuffle(self) -> None:
        consume_base_seed(self._original, self._shuffled_epoch < 0)
        self._order, self._shuffled_epoch = self._sampling.order(self._epoch_seed()), self._epoch
        self.order_digest = digest(self._order)
        self._order_message = m.EpochOrder(self._epoch, len(self._order), self.order_digest)

    def _epoch_seed(self) -> int:
        return self._job_seed * SEEDS_PER_JOB + max(self._epoch, 0)

    def _next_grant(self) -> m.Batch | None:
        if self._reassigned is not None:
            granted, self._reassigned = self._reassigned, None
            return granted
        began_s = time.perf_counter()
        assigned = self._client.run(self._client.protocol.next_batch(self._order_message))
        self.dispatch_s += time.perf_counter() - began_s
        return assigned

    def _count_epoch(self) -> None:
        """Count an epoch that this worker left early or missed: Hugging Face loaders shuffle by finished epochs."""
        state = vars(self.loader)
        if hasattr(type(self.loader), "set_epoch") and isinstance(state.get("iteration"), int):
            state["iteration"] += state["iteration"] == self._counted
            self._counted = state["iteration"]


def make_source(
    loader: Any, shard: bool, rank: int, world: int, seed: int, client: Client, share: FsdpSlice = WHOLE
) -> BatchSource:
    """Choose the source for a loader or iterable. Raises DataError if it cannot be sharded."""
    parts = loader if isinstance(loader, list | tuple) else ()
    if isinstance(loader, Mapping) or any(isinstance(part, DataLoader) for part in parts):
        raise DataError(
            f"a {type(loader).__name__} of loaders is not a loader",
            "prepare only the training loader, or an iterable that combines their batches, such as zip()",
        )
    is_sequence = hasattr(type(loader), "__getitem__") and not isinstance(loader, Dataset)
    if not isinstance(loader, Iterable) and not is_sequence:
        raise DataError(f"{type(loader).__name__} is not a loader", "give a DataLoader or an iterable of batches")
    if not shard:
        return UnshardedSource(loader) if share.ranks == 1 else OwnDataSource(loader, 0, 1, seed + rank, client, share)
    if isinstance(loader, OwnDataLoader):
        raise DataError("this loader holds only this worker's partition", "pass shard=False to prepare()")
    if not isinstance(loader, DataLoader):
        return StridedSource(loader, rank, world, seed, client, share)
    if isinstance(loader.dataset, IterableDataset):
        copy, inner = copy_loader(loader)
        if world > 1:
            # Subprocess seeds must depend only on the epoch, not on how far this worker read in the last one.
            vars(inner).update(generator=None, persistent_workers=False)
        return StridedSource(copy, rank, world, seed, client, share)
    if (sampling := listed_sampling(loader, seed)) is None:
        return EndlessSource(loader, rank, world, seed, client, share)
    count, what = sampling.count(seed) or 0, "batches" if sampling.yields_batches else "examples"
    if count < world:
        raise DataError(f"the dataset has {count} {what} for {world} workers", "use fewer workers or more data")
    batch = sampling.batch * share.ranks
    if sampling.drop_last and count < batch:
        problem = f"the dataset has {count} examples, less than one batch of {batch}, and drop_last is set"
        raise DataError(problem, "use a smaller batch_size or drop_last=False")
    source = DispatchedSource(loader, sampling, seed, client, share)
    source.spec = m.DataSpec(count, batch, sampling.drop_last)
    return source
