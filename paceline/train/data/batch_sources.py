"""The interface of a prepared loader's source of batches, and the source for a worker's own data.

`source_choice.py` chooses among this one, `dispatched_source.py` and `strided_sources.py`.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from paceline.protocol import messages as m
from paceline.train.data.epoch_draws import EpochDraws
from paceline.train.data.epoch_order import copy_loader, digest
from paceline.train.data.epoch_start import EpochStart
from paceline.train.data.loader_state import END, LoaderBookmarks
from paceline.train.resume.sampler_state import SamplerState
from paceline.utils.log import notice

SEEDS_PER_JOB = 1_000_003
"""An epoch's seed is `job.seed * SEEDS_PER_JOB + epoch`."""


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
        self.draws = EpochDraws()
        """If they are enabled, they decide the order in place of the job's seed."""
        self.bookmarks = LoaderBookmarks(loader)
        """Only sources that open their passes through it use the loader's own state."""
        self.sampler_state = SamplerState(None, None)
        self.on_sampler_ignored: Callable[[], None] = lambda: None
        """Called if a source that replaces the loader's sampler gets a batch that was not drawn from it."""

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

    def share_read(self, read: int, length: int) -> float:
        """Return the share of an epoch of `length` unsharded batches that is covered after `read` of this worker's."""
        return batches_read(read, self.position() or 1) / length

    def position(self) -> Any:
        """Return the plain data that `resume` needs."""
        return [1, self._offset] if self._offset else None

    def bookmark(self, epoch: int, read: int) -> dict[str, Any] | None:
        """Return the loader's own state from within this worker's first `read` batches, if it has one."""
        return self.bookmarks.latest(epoch, batches_read(read, self.position() or 1))

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        """Like `draw`, but start after `read` batches. By default, these are loaded again and discarded."""
        batches = self.draw(epoch)
        if position is not None:  # fsdp ranks have shared this loader
            notice(RESHUFFLED)
            self._offset = batches_read(read, position) - read
        for _ in range(read + self._offset):
            next(batches, END)
        return batches

    def pop_grant(self) -> tuple[int | None, int | None]:
        """Return the next batch's grant (its assignment id at the dispatcher) and its examples, 0 for a filler."""
        return None, None

    def find_filler(self, read: int) -> Callable[[], Any] | None:
        """If this worker has run out after `read` batches while another has one more, return what loads that batch."""
        return None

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


def batches_read(read: int, position: Any) -> int:
    """Return how many batches of a stream all readers have consumed when each has `read` so many."""
    readers, offset = position if isinstance(position, list) else (position, 0)
    return int(read * readers + offset)
