"""Hold the examples of an epoch that no worker has been given yet, and cut them into batches.

`batch_dispatcher.py` decides when a worker gets a batch, and this module decides which examples are in it. Examples are
known only by their position in the epoch's order, and are kept as half-open ranges `(start, stop)`. A batch has several
ranges if it is made of returned examples. A *round* is one batch for each worker, in rank order: the global batch of a
synchronous step.
"""

import math
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain, cycle
from typing import Protocol

from paceline.protocol.manifest import Range

MIN_SPLIT_BATCH = 2
"""The smallest batch when an epoch's remainder is split among workers. Some layers fail on a single example."""


class BatchSettings(Protocol):
    """The attributes of `BatchDispatcher` that decide where a batch ends. They change during a run."""

    examples: int
    """The size of the epoch."""
    drop_last: bool
    is_even: bool
    """Whether all workers take equally many steps."""
    workers: dict[int, int]
    """The batch size of each worker."""


@dataclass(slots=True)
class BatchQueues:
    """The unassigned examples of one epoch. A worker takes from its reserved queue first, and then from the pool."""

    pool: deque[Range] = field(default_factory=deque)
    """The examples that any worker may take."""
    reserved: dict[int, deque[Range]] = field(default_factory=dict)
    """The examples held for one worker. A worker has an entry, even an empty one, while it takes part in the epoch."""
    divided: set[Range] = field(default_factory=set)
    """The reserved ranges that `divide` has cut. Each is one batch, whatever its worker's batch size."""

    def take(self, settings: BatchSettings, worker: int) -> tuple[Range, ...] | None:
        """Remove and return the worker's next batch, or return None if there is none for it."""
        own = self.reserved.get(worker)
        if own and own[0] in self.divided:
            return (own.popleft(),)
        if own:
            return _pop_batch(settings, own, worker)
        if self.is_pool_exhausted(settings):
            return None
        self.reserved.setdefault(worker, deque())  # The worker takes part in the epoch from now on.
        return _pop_batch(settings, self.pool, worker)

    def is_pool_exhausted(self, settings: BatchSettings) -> bool:
        """Return whether the pool is too small for another batch."""
        needed = smallest_batch(settings.workers.values(), settings.drop_last)
        found = 0
        for start, stop in self.pool:
            found += stop - start
            if found >= needed:
                return False
        return True

    def put_back(self, ranges: list[Range], worker: int | None = None) -> None:
        """Put examples at the front of a worker's queue, or of the pool, in their order."""
        queue = self.pool if worker is None else self.reserved.setdefault(worker, deque())
        queue.extendleft(reversed(ranges))

    def unreserve(self, worker: int) -> None:
        """Take a worker out of the epoch, and move its reserved examples to the front of the pool."""
        self.pool.extendleft(reversed(self.reserved.pop(worker, ())))

    def fill(self, settings: BatchSettings, ranges: Iterable[Range], reserve_all: bool) -> None:
        """Start again with these examples, and reserve them round-robin: all of them, or only the first round.

        The first round is always reserved, because scripts divide by their batch count and call `next()` on a loader.
        """
        self.pool = deque(ranges)
        self.reserved = {worker: deque() for worker in sorted(settings.workers)}
        self.divided.clear()
        turns: Iterable[int] = cycle(self.reserved) if reserve_all else self.reserved
        for worker in turns:
            if self.is_pool_exhausted(settings):
                break
            self.reserved[worker].extend(_pop_batch(settings, self.pool, worker))
        if reserve_all:
            self.pool.clear()  # Only the remainder that `drop_last` drops can be left.

    def pool_all_but_next_batches(self, settings: BatchSettings) -> None:
        """Leave each worker only its next batch, so that a worker that has just joined finds the others in the pool."""
        for worker, own in self.reserved.items():
            next_batch = _pop_batch(settings, own, worker)
            self.pool.extend(own)
            own.clear()
            own.extend(next_batch)
        self.pool = deque(sorted(self.pool))

    def divide(self, settings: BatchSettings, shares: Mapping[int, int]) -> None:
        """Reserve the rest of the epoch in batches of the sizes `shares`, which add up to the size of a round.

        This begins at the first round of which no batch has been assigned. Every round therefore keeps its examples,
        and a synchronous step has the same global batch however it is divided.
        """
        unassigned = merge_ranges(chain(self.pool, *self.reserved.values()))
        if not unassigned:
            return
        workers = sorted(shares)
        start, stop = unassigned[-1]  # No batch has been assigned from this last stretch.
        if not self.pool:
            # The stretch may begin in the middle of a round. The next round begins with the first worker's batch.
            round_starts = [first for first, _ in self.reserved.get(workers[0], ()) if first >= start]
            start = min(round_starts, default=stop)

        _remove_from(self.pool, start)
        for worker in workers:
            _remove_from(self.reserved.setdefault(worker, deque()), start)

        whole_rounds = (stop - start) // sum(shares.values())
        for _ in range(whole_rounds):
            for worker in workers:
                batch = (start, start + shares[worker])
                self.reserved[worker].append(batch)
                self.divided.add(batch)
                start += shares[worker]

        # An incomplete last round is cut by the workers' usual batch sizes.
        remainder = deque([(start, stop)] if start < stop else [])
        turns = cycle(workers)
        while remainder:
            worker = next(turns)
            self.reserved[worker].extend(_pop_batch(settings, remainder, worker))


def smallest_batch(batch_sizes: Collection[int], drop_last: bool) -> int:
    """Return the fewest examples that still make a batch. With `drop_last`, they must fill any worker's batch."""
    return max(batch_sizes, default=1) if drop_last else 1


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """Sort the ranges, and join those that touch."""
    merged: list[Range] = []
    for start, stop in sorted(ranges):
        if merged and merged[-1][1] == start:
            merged[-1] = (merged[-1][0], stop)
        else:
            merged.append((start, stop))
    return merged


def _remove_from(queue: deque[Range], position: int) -> None:
    """Remove the ranges that start at `position` or later."""
    earlier = [(start, stop) for start, stop in queue if start < position]
    queue.clear()
    queue.extend(earlier)


def _pop_batch(settings: BatchSettings, queue: deque[Range], worker: int) -> tuple[Range, ...]:
    """Remove up to the worker's batch size from the front of `queue`."""
    ranges: list[Range] = []
    missing = settings.workers[worker]
    while queue and missing:
        start, range_stop = queue.popleft()
        limit = _batch_limit(settings, start)
        stop = int(min(range_stop, start + missing, limit))
        if stop < range_stop:
            queue.appendleft((stop, range_stop))
        ranges.append((start, stop))
        missing -= stop - start
        if stop == limit:
            break
    return tuple(ranges)


def _batch_limit(settings: BatchSettings, start: int) -> float:
    """Return the position at which a batch that contains `start` must end, even if it is short.

    That is normally the end of the epoch. If workers take equally many steps, an incomplete last round is split evenly
    among them: 2 workers with batches of 8 get 22 examples as 8, 8, 3 and 3. The limits depend only on the position, so
    a returned batch keeps its boundaries.
    """
    if settings.drop_last:
        return math.inf  # No batch may be short.
    batch_sizes = set(settings.workers.values())
    if not settings.is_even or len(batch_sizes) != 1:
        return settings.examples
    worker_count = len(settings.workers)
    remainder = settings.examples % (worker_count * max(batch_sizes))
    if remainder < worker_count * MIN_SPLIT_BATCH:
        return settings.examples
    remainder_start = settings.examples - remainder
    if start < remainder_start:
        return remainder_start
    # The remainder has one part for each worker. Find the part, counted from 1, that contains `start`.
    covered = start - remainder_start + 1
    part = (covered * worker_count + remainder - 1) // remainder
    return remainder_start + remainder * part // worker_count
