"""Load the examples that the coordinator's batch dispatcher assigns to this worker."""

import functools
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from paceline.client.connection import Client
from paceline.model.random_states import seed_python
from paceline.protocol import messages as m
from paceline.protocol.dispatch.batch_dispatcher import batches_per_epoch
from paceline.train.data.batch_sources import (
    SEEDS_PER_JOB,
    WHOLE,
    BatchSource,
    FsdpSlice,
)
from paceline.train.data.epoch_order import Sampling, consume_base_seed, copy_loader, digest
from paceline.train.data.epoch_start import EpochStart
from paceline.train.data.loader_views import SamplerProxy, drawing_from
from paceline.train.resume.sampler_state import SamplerState
from paceline.train.rng_state import derived_seed

Ranges = tuple[tuple[int, int], ...]

OWN_ITERATOR = "own iterator"
"""The position of a loader that ignores the assigned batches. It resumes by reading its earlier batches again."""


class DispatchedSource(BatchSource):
    """Loads the ranges of the sampler's order that the batch dispatcher assigns to this worker.

    `rounds` is the number of batches per epoch if all `workers` take equally many.
    """

    def __init__(self, loader: Any, sampling: Sampling, seed: int, client: Client, share: FsdpSlice = WHOLE) -> None:
        inner = copy_loader(loader)[1]
        ranks = (client.rank, share.rank)
        self._has_processes = inner.num_workers > 0
        seeding = {"worker_init_fn": functools.partial(_seed_process, ranks, inner.worker_init_fn)}
        super().__init__(drawing_from(loader, sampling, self._draw, **(seeding if any(ranks) else {})))
        self.start = EpochStart(None)
        self.rounds = 0
        self.workers = 1
        self._share = share
        self._original = loader
        self._sampling = sampling
        self._job_seed = seed
        self._client = client
        self._epoch = self._shuffled_epoch = -1
        self._order_message = m.EpochOrder(-1, 0)
        self._order: Sequence[Any] = ()
        self._counted: int | None = None
        self._reassigned: m.Batch | None = None
        self._prefetched: deque[tuple[int, int | None, int]] = deque()
        """The grant, the examples and `Batch.assigned` of each batch that the loop has yet to receive."""
        self._reached = 0
        self._granted: list[Ranges] = []
        self._replayed: list[Ranges] = []
        self._was_drawn = self._is_ignored = False
        self._starts: dict[int, int] = {}
        """By grant, where each batch that the loop has yet to receive starts in the order."""
        self._latest_start: int | None = None
        self._must_shuffle_again = False
        self.sampler_state = SamplerState(sampling.sampler, inner.dataset)

    def __len__(self) -> int:
        return self.rounds

    def unsharded_len(self) -> int:
        return self._sampling.batch_count(len(self._order) or self.spec.examples)

    def draw(self, epoch: int) -> Iterator[Any]:
        if self._reassigned is not None and self._is_ignored:  # The loader's own pass has covered these examples.
            self._prefetched.append((self._reassigned.grant, None, 0))
            self._reassigned = None
            return iter(())
        if self._reassigned is not None:
            return iter(copy_loader(self.loader)[0])  # the loader itself is exhausted
        if epoch != self._epoch:
            self._epoch = epoch
            self._granted = []
            self._reached = 0
            self._count_epoch()
        elif self.draws.is_enabled and self._was_drawn:
            return self._draw_after_peek()
        return iter(self.loader)

    def _draw_after_peek(self) -> Iterator[Any]:
        """Start the epoch again in a new order, as one process does after `next(iter(loader))`."""
        self.sampler_state.has_extra_shuffles = True
        self._must_shuffle_again = True
        self._granted = []
        batches = iter(self.loader)
        self._shuffle_if_due()  # A checkpoint before the first batch must not hold the peek's order.
        return batches

    def skip_epoch(self, epoch: int) -> None:
        """Shuffle anyway, because later epochs depend on the sampler's random state."""
        self._epoch = epoch
        self._count_epoch()
        self.sampler_state.undo_replay()
        self._shuffle(is_skipped=True)

    def position(self) -> Any:
        """Return this epoch's ranges if the loader has subprocesses, whose random state depends on all they loaded."""
        if self._is_ignored:
            return OWN_ITERATOR
        return [list(ranges) for ranges in self._granted] if self._has_processes else None

    def bookmark(self, epoch: int, read: int) -> None:
        """The dispatcher knows the position."""

    def resume(self, epoch: int, read: int, position: Any) -> Iterator[Any]:
        """Reload earlier batches only for loader subprocesses. The dispatcher knows the position."""
        self.sampler_state.resume(epoch)
        if position == OWN_ITERATOR:
            return super().resume(epoch, read, None)
        if not position:
            return self.draw(epoch)
        self._replayed = [tuple(map(tuple, ranges)) for ranges in position[:read]]
        return super().resume(epoch, read, None)

    def pop_grant(self) -> tuple[int | None, int | None]:
        if not self._prefetched:
            if not self._was_drawn:
                self._is_ignored = True
                self.on_sampler_ignored()
            return None, None
        grant, examples, assigned = self._prefetched.popleft()
        self._latest_start = self._starts.pop(grant, None)
        self._reached = max(self._reached, assigned)  # The count falls when a worker returns batches.
        return grant, examples

    def find_filler(self, read: int) -> Callable[[], Any] | None:
        examples = len(self._order)
        size = self.spec.batch
        rounds = self.rounds
        if examples != self.spec.examples:  # The sampler's length has changed.
            rounds = batches_per_epoch(examples, [size] * self.workers, self.spec.drop_last, is_even=True)
        if read != rounds - 1 or self._is_ignored:
            return None
        start = min(read * size * self.workers, examples - 1)
        items = list(self._order[start : start + size])
        loader, inner = copy_loader(self._original)
        vars(inner)[self._sampling.name] = items if self._sampling.yields_batches else [items]
        return lambda: next(iter(loader))

    def share_read(self, read: int, length: int) -> float:
        """Return how far all workers together have come."""
        return self._reached / (len(self._order) or 1)

    def pop_unread_grants(self) -> tuple[int, ...]:
        grants = tuple(grant for grant, *_ in self._prefetched)
        self._prefetched.clear()
        self._starts.clear()
        return grants

    def indices_after(self, distance: int) -> Sequence[Any]:
        """Return the indices that an only worker will get `distance` batches after its latest one, if there are any."""
        if self._latest_start is None:
            return ()
        return self._sampling.batch_at(self._order, self._latest_start + distance * self._sampling.batch)

    def add_reassigned(self, granted: m.Batch) -> None:
        self._reassigned = granted

    def unsharded(self) -> Any:
        loader, inner = copy_loader(self._original)
        sampling = self._sampling.isolated()
        if self.draws.is_enabled:  # An evaluation's shuffle advances the global generators, as in one process.
            batches = SamplerProxy(getattr(inner, sampling.name), lambda: _plain_batches(sampling))
            vars(inner)[sampling.name] = batches
        else:
            vars(inner)[sampling.name] = sampling.batches(sampling.order(self._epoch_seed()))
        return loader

    def _draw(self) -> Iterator[Any]:
        """Yield the assigned batches in the sampler's format."""
        self._was_drawn = True
        self._shuffle_if_due()
        replayed = self._replayed
        self._replayed = []
        for ranges in replayed:
            yield self._items(ranges)[0]
        while (granted := self._next_grant()) is not None:
            items, is_filler = self._items(granted.ranges)
            self.speed = granted.speed
            count = len(items) if isinstance(items, list | tuple) else None
            self._starts[granted.grant] = granted.ranges[0][0] if granted.ranges else len(self._order)
            self._prefetched.append((granted.grant, 0 if is_filler else count, granted.assigned))
            yield items

    def _items(self, ranges: Ranges) -> tuple[Any, bool]:
        """Return this rank's batch of indices from these ranges of the epoch's order, and whether it is a filler."""
        if self._has_processes:
            self._granted.append(ranges)
        items, is_filler = self._share.take([item for start, stop in ranges for item in self._order[start:stop]])
        return items[0] if self._sampling.yields_batches else items, is_filler

    def _shuffle_if_due(self) -> None:
        if self._shuffled_epoch != self._epoch or self._must_shuffle_again:
            self._must_shuffle_again = False
            self.sampler_state.shuffling(self._epoch, self._shuffle)

    def _shuffle(self, is_skipped: bool = False) -> None:
        self.sampler_state.before_shuffle(self._epoch)
        consume_base_seed(self._original, self._shuffled_epoch < 0)
        is_plain = self.draws.covers(self._epoch) and not is_skipped
        if is_plain:
            with self.draws.drawing(self._epoch):
                self._order = self._sampling.plain_order()
        else:
            self._order = self._sampling.order(self._epoch_seed())
        self._shuffled_epoch = self._epoch
        self.order_digest = digest(self._order)
        if is_plain:  # The coordinator would refuse the new order after a peek.
            self.draws.check_order(self.order_digest)
        self._order_message = m.EpochOrder(self._epoch, len(self._order), "" if is_plain else self.order_digest)

    def _epoch_seed(self) -> int:
        return self._job_seed * SEEDS_PER_JOB + max(self._epoch, 0)

    def _next_grant(self) -> m.Batch | None:
        if self._reassigned is not None:
            granted = self._reassigned
            self._reassigned = None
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


def _plain_batches(sampling: Sampling) -> Iterator[Any]:
    """Shuffle only at the first batch, because a DataLoader draws the seed of its processes before that."""
    yield from sampling.batches(sampling.plain_order())


def _seed_process(ranks: tuple[int, int], script_init: Callable[[int], None] | None, process: int) -> None:
    """Seed a loader's subprocess by rank. In a seeded script, those of all workers would draw the same numbers."""
    seed = derived_seed(torch.initial_seed(), *ranks)
    seed_python(seed)  # `rng_state.seed` takes a lock, which another thread may have held at the fork.
    torch.manual_seed(seed)
    if script_init is not None:
        script_init(process)
