"""Split a loader so that every worker gets the same number of batches and every example counts once."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from paceline.errors import DataError
from paceline.model.trees import count_examples, has_padding
from paceline.protocol.dispatch.batch_dispatcher import MIN_SPLIT_BATCH
from paceline.train.data.batch_sources import SEEDS_PER_JOB
from paceline.train.data.epoch_order import Sampling, consume_base_seed, digest
from paceline.train.data.loader_state import LoaderBookmarks
from paceline.train.data.loader_views import LoaderView, drawing_from, listed_sampling
from paceline.train.data.shared_stream import read_shared, rounds
from paceline.train.lockstep.steps import BatchInfo, Lockstep
from paceline.train.resume.sampler_state import SamplerState

SCRIPT_SEEDS = 2**32

CHECKED_BATCHES = 20
"""Only the first batches of an epoch are searched for padding, because the search waits for the device."""


def split(examples: Sequence[Any], batch_size: int, world: int) -> list[list[Any]]:
    """Split a global batch evenly among at most `world` workers. Batch norm fails on one example, so avoid that size.

    >>> split(range(5), batch_size=4, world=2), split(range(3), batch_size=4, world=2)
    ([[0, 1], [2, 3, 4]], [[0, 1, 2]])
    """
    size = len(examples)
    count = max(-(-size // batch_size), min(world, size // MIN_SPLIT_BATCH))
    return [list(examples[size * i // count : size * (i + 1) // count]) for i in range(count)]


class LoaderWrapper(LoaderView):
    """A loader that a library reads. `unsharded` is the one that a single process would read."""

    def __init__(self, loader: Any, lockstep: Lockstep) -> None:
        self.unsharded = self._loader = loader
        self._lockstep = lockstep


class ShardedLoader(LoaderWrapper):
    """One worker's shard of `loader`.

    If the last global batch has nothing for this worker, it gets a filler: worker 0's batch, which counts for nothing.
    `pending` describes the batches that were yielded, oldest first; the training loop removes them. With
    `split_batches`, the loader's batch size is the global one.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool = False, epoch: int = 0) -> None:
        super().__init__(loader, lockstep)
        if not split_batches:  # Otherwise the global batch does not depend on the job.
            self._loader = loader = lockstep.worker.apply_batch_size(loader)
        self.pending: deque[BatchInfo] = deque()
        self.first_epoch, self.epoch = epoch, epoch - 1
        self.open_pass: Callable[[ShardedLoader], Iterator[Any]] = ShardedLoader.read
        """Starts a pass. The training loop replaces it to save and restore its state between batches."""
        self.seed: int | None = None
        """Seeds the order of the examples. The first pass takes it from the job's seed and the script's."""
        self.skipped = 0
        """The number of batches that the next pass leaves out, because a library has resumed from its own files."""
        self.digest = ""
        """A hash of this epoch's order of examples, or of a stream's first batch."""
        self._passes = self._first_batch = 0
        self._peeks: list[int] = []
        self._backward_passes = -1
        """The worker's number of backward passes when the last pass began."""
        self._window_spans_epochs = self._is_compared = False
        self._sizes: deque[int | None] = deque()
        self._sampling: Sampling | None = None
        self._global_batch = world = lockstep.world
        self.bookmarks = LoaderBookmarks(loader, spacing=world)
        """Only a stream uses them."""
        self.sampler_state = SamplerState(None, None)
        if (sampling := listed_sampling(loader)) is not None:
            self._loader, self._sampling = drawing_from(loader, sampling, self._indices), sampling
            self.sampler_state = SamplerState(sampling.sampler, loader.dataset)
            self._global_batch = sampling.batch * (1 if split_batches else world)
        if split_batches and (self._sampling is None or self._global_batch % world):
            fix = f"use a dataset with a length and a batch_size that is a multiple of {world}"
            raise DataError(f"split_batches=True cannot divide this loader's batches among {world} workers", fix)
        if self._sampling is not None and not len(self):
            what = f"The dataset does not fill one global batch of {self._global_batch} examples"
            raise DataError(what, "use a smaller batch size, fewer workers or drop_last=False")

    def __len__(self) -> int:
        if self._sampling is None:
            return -(-len(self._loader) // self._global_batch)
        full, rest = divmod(self._sampling.count(self._seed) or 0, self._global_batch)
        return full + (rest > 0 and not self._sampling.drop_last)

    def __iter__(self) -> Iterator[Any]:
        self._lockstep.loop.begin_epoch()
        return self.open_pass(self)

    def read(self, first: int = 0) -> Iterator[Any]:
        """Yield the next epoch's batches. They begin with the batch of index `first`."""
        self._choose_seed()
        if not self._is_compared:
            self._is_compared = True
            self._lockstep.compare_data(self.unsharded)
        self._peeks, self._backward_passes = self.peeks_so_far(), self._lockstep.backward_passes
        first, self.skipped = first or self.skipped, 0
        self.epoch, self._passes = self.epoch + 1, self._passes + 1
        self._first_batch = first if self._sampling is None or self._can_skip else 0
        self._sizes.clear()
        if not self._window_spans_epochs:
            self.pending.clear()
        self._window_spans_epochs, index, length = False, 0, 0
        with contextlib.suppress(TypeError):  # no len()
            length = len(self)
        for index, batch in enumerate(self._stream() if self._sampling is None else self._loader):
            if not self._sizes:
                what = f"{type(self.unsharded).__name__} yields batches that its sampler did not choose"
                raise DataError(f"{what}, so it cannot be divided among the workers", "use a plain DataLoader")
            size = self._sizes.popleft()
            if index + self._first_batch < first:
                continue
            batch = self._lockstep.loop.align(batch)
            examples = count_examples(batch) if size is None else size
            is_padded, number = index < CHECKED_BATCHES and has_padding(batch), index + self._first_batch + 1
            self.pending.append(BatchInfo(examples, is_padded, length, self.epoch - len(self._peeks), number))
            yield batch
        self._window_spans_epochs = len(self.pending) <= index  # A pass that only read the data leaves all pending.

    def _choose_seed(self) -> None:
        """Let a seed that the script has set change the order, as it does in one process."""
        if self.seed is None:
            of_job = self._lockstep.worker.job.seed
            of_script = self._lockstep.broadcast("the seed", torch.initial_seed() % SCRIPT_SEEDS)
            self.seed = of_job + (0 if of_script == of_job else of_script * SEEDS_PER_JOB)

    def bookmark(self, drawn: int) -> dict[str, Any] | None:
        """Return a stream's own state from before the last of so many batches, if it has one."""
        return self.bookmarks.latest(self.epoch, (drawn - 1) * self._lockstep.world)

    def first_to_repeat(self, drawn: int) -> int:
        """Return the first of so many batches that a resumed run must draw again."""
        if self._sampling is None:
            return max(drawn - 1, 0)
        return max(drawn - 2, 0) if self._can_skip else 0  # accelerate's loaders read one batch ahead.

    @property
    def _can_skip(self) -> bool:
        """Whether listed batches can be left out unread. Loader processes need them for their random state."""
        return self._sampling is not None and not self._loader.num_workers

    @property
    def layout(self) -> str:
        """The sizes that a resumed run must keep."""
        if self._sampling is None:
            return f"a stream with batch size {getattr(self._loader, 'batch_size', None)}"
        return f"{self._sampling.count(0)} items in global batches of {self._global_batch}"

    @property
    def sizes(self) -> list[int | None]:
        """The items in an epoch, and the examples in a global batch. Each is None if it is unknown."""
        if self._sampling is not None:
            return [self._sampling.count(0), None if self._sampling.yields_batches else self._global_batch]
        size = getattr(self._loader, "batch_size", None)
        return [None, size and size * self._global_batch]

    def peeks_so_far(self, is_in_pass: bool = False) -> list[int]:
        """Return the finished passes that trained nothing, as in `next(iter(loader))`."""
        is_untrained = not is_in_pass and self._backward_passes == self._lockstep.backward_passes
        return [*self._peeks, self.epoch] if is_untrained else self._peeks

    def skip_epoch(self) -> None:
        """Advance the loader's generators and counters as a pass would, without loading data."""
        self._choose_seed()
        self.epoch, self._passes = self.epoch + 1, self._passes + 1
        if self._sampling is not None:
            consume_base_seed(self._loader, self._passes == 1)
            consume_base_seed(self.unsharded, self.epoch == 0)
            self.sampler_state.undo_replay()
            self._sampling.order(self._seed)

    def seek(self, first_epoch: int, epoch: int, peeks: list[int]) -> None:
        """Make `epoch` the next one of a loader that was created for `first_epoch`."""
        self.first_epoch, self.epoch = first_epoch, min(first_epoch + self._passes, epoch) - 1
        while self.epoch + 1 < epoch:
            self.skip_epoch()
        self._peeks, self._backward_passes = peeks, -1

    @property
    def _seed(self) -> int:
        return ((self.seed or 0) * SEEDS_PER_JOB + max(self.epoch, 0)) % 2**63

    def _indices(self) -> Iterator[Any]:
        """Yield this worker's batches of indices, so that it loads no other examples."""
        sampling, rank, world, size = self._sampling, self._lockstep.rank, self._lockstep.world, self._global_batch
        assert sampling is not None

        def shuffle() -> Sequence[Any]:
            self.sampler_state.before_shuffle(self.epoch)
            consume_base_seed(self.unsharded, self.epoch == 0)
            return self._programs_order(sampling) if self._lockstep.worker.job.command else sampling.order(self._seed)

        order = self.sampler_state.shuffling(self.epoch, shuffle)
        self._compare("order of examples", digest(order))
        starts = range(0, len(order) - (len(order) % size if sampling.drop_last else 0), size)
        turn = self._lockstep.loop.first_batch(len(starts))
        for start in itertools.islice(itertools.chain(starts[turn:], starts[:turn]), self._first_batch, None):
            drawn = order[start : start + size]
            batches = drawn if sampling.yields_batches else split(drawn, size // world, world)
            if rank < len(batches):
                self._sizes.append(len(batches[rank]) if isinstance(batches[rank], list) else None)
                yield batches[rank]
            else:
                self._sizes.append(0)
                yield batches[0]

    def _programs_order(self, sampling: Sampling) -> Sequence[Any]:
        """Shuffle as the command does without paceline, from the writer's state of PyTorch's generator."""
        own = torch.get_rng_state().numpy().tobytes()
        writers, generator = self._lockstep.broadcast("the random state", own), torch.Generator()
        generator.set_state(torch.frombuffer(bytearray(writers), dtype=torch.uint8))
        order = sampling.order(self._seed, generator)
        if own == writers:
            torch.set_rng_state(generator.get_state())
        return order

    def _stream(self) -> Iterator[Any]:
        """Read all batches with the same random numbers as the other workers, and keep one of each round."""
        rank, world = self._lockstep.rank, self._lockstep.world
        on_start = functools.partial(self._compare, "first batch")
        stream = read_shared(self.bookmarks, self.epoch, self._seed, self._first_batch * world, on_start)
        for batches in rounds(self._loader, stream, world):
            self._sizes.append(None if rank < len(batches) else 0)
            yield batches[rank if rank < len(batches) else 0]

    def _compare(self, what: str, own_digest: str) -> None:
        self.digest = own_digest
        if self._lockstep.world > 1 and len(set(self._lockstep.gather("start of an epoch", self.digest).values())) > 1:
            raise DataError(
                f"The training loader's {what} differs between workers in epoch {self.epoch}",
                "give every worker the whole dataset and the same seed; paceline splits it. If a Trainer's workers "
                "have their own seeds, set its data_seed",
            )
