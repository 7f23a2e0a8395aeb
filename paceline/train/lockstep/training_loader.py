"""Split a library's training loader so that every worker gets the same number of batches and every example counts once.

Trainer, accelerate and Lightning count their own steps, so all workers must make the same steps. Every worker computes
the same order of examples, cuts it into *global batches*, and takes its own part of each. `ShardReader` does that for
one epoch at a time. The libraries get its subclass `ShardedLoader` from `resumable_loader.py`, which adds resuming.

- `world` is the number of workers that divide the data, and `rank` is this one's index. Machines that form one worker
  count as one, and all read every batch.
- A *listed* loader has a sampler whose indices can be listed, so a worker loads only its own examples. Any other
  loader is a *stream*: every worker reads all batches, and keeps one of every `world`.
- A *filler* is a copy of worker 0's batch that has no weight. A worker gets one if the last global batch has nothing
  for it, so that it still takes the step.
- A *pass* is one iteration over the loader. A *peek* is a pass that trains nothing, as in `next(iter(loader))`.
"""

import functools
import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from paceline.errors import DataError
from paceline.model.trees import count_examples, has_padding
from paceline.protocol.dispatch.batch_dispatcher import MIN_SPLIT_BATCH
from paceline.train.data.batch_sources import SEEDS_PER_JOB
from paceline.train.data.epoch_draws import EpochDraws
from paceline.train.data.epoch_order import Sampling, consume_base_seed, digest, inner_loader
from paceline.train.data.loader_state import LoaderBookmarks
from paceline.train.data.loader_views import LoaderView, drawing_from, listed_sampling
from paceline.train.data.preview import BatchPreview
from paceline.train.data.read_ahead import ReadAhead
from paceline.train.data.shared_stream import read_shared, rounds
from paceline.train.lockstep.steps import BatchInfo, Lockstep
from paceline.train.resume.sampler_state import SamplerState

SCRIPT_SEEDS = 2**32
"""The script's seed enters the order of the examples modulo this number."""

CHECKED_BATCHES = 20
"""Only the first batches of an epoch are searched for padding, because the search waits for the device."""


def split(examples: Sequence[Any], batch_size: int, world: int) -> list[list[Any]]:
    """Split a global batch evenly among at most `world` workers, in parts of at most `batch_size` examples.

    Batch norm fails on one example, so a short global batch goes to fewer workers if that avoids such a part.

    >>> split(range(5), batch_size=4, world=2), split(range(3), batch_size=4, world=2)
    ([[0, 1], [2, 3, 4]], [[0, 1, 2]])
    """
    size = len(examples)
    needed_parts = _divide_rounding_up(size, batch_size)
    wanted_parts = min(world, size // MIN_SPLIT_BATCH)
    count = max(needed_parts, wanted_parts)
    return [list(examples[size * i // count : size * (i + 1) // count]) for i in range(count)]


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


class LoaderWrapper(LoaderView):
    """A loader that a library reads. It shows the attributes of the loader that it wraps, such as `dataset`.

    Attributes:
        unsharded: The loader that a single process would read.
    """

    def __init__(self, loader: Any, lockstep: Lockstep) -> None:
        self.unsharded = loader
        self._loader = loader
        self._lockstep = lockstep


class ShardReader(LoaderWrapper):
    """Reads one worker's shard of a training loader. All workers must call `_read_epoch` together.

    Args:
        loader: The loader that one process would read.
        lockstep: The connection to the other workers.
        split_batches: Whether the loader's batch size is the global one, instead of each worker's.
        epoch: The number of the first epoch.

    Attributes:
        pending: Describes the batches that were yielded, oldest first. A library may read ahead, so its integration
            removes each entry only when the loop takes up that batch.
        epoch: The number of the latest pass. Every pass takes the next number and a new order, even a peek.
        seed: Seeds the order of the examples. `_agree_on_data` sets it, unless a checkpoint has done so.
        draws: They replace `seed` for an unchanged program on machines, which gets the plain command's order.
        digest: A hash of this epoch's order of examples, or of a stream's first batch.
        bookmarks: Opens a stream, and keeps the results of its `state_dict()` for checkpoints.
        sampler_state: Keeps what the script has changed in a listed loader's sampler, for checkpoints.

    Raises:
        DataError: The loader's batches cannot be divided among the workers.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool, epoch: int) -> None:
        super().__init__(loader, lockstep)
        if not split_batches:  # The job's settings may replace each worker's batch size, but not a global one.
            loader = lockstep.worker.apply_batch_size(loader)
            self._loader = loader
        world = lockstep.world
        self.pending: deque[BatchInfo] = deque()
        self.epoch = epoch - 1
        self.seed: int | None = None
        job = lockstep.worker.job
        self.draws = EpochDraws(is_enabled=bool(job.command) and job.is_pooled)
        self.digest = ""
        self.bookmarks = LoaderBookmarks(loader, spacing=world)
        self.sampler_state = SamplerState(sampler=None, dataset=None)
        self._left_unread = 0
        """The number of batches at the start of this pass that `_indices` or `_stream` leaves out."""
        self._peeks: list[int] = []
        """The numbers of the passes before the latest one that were peeks."""
        self._backwards_before_pass: int | None = None
        """The worker's count of `backward()` calls when the latest pass began, if there is such a pass."""
        self._may_train_on_pending = False
        """Whether the loop may still take up the batches that the latest pass has left in `pending`."""
        self._has_compared_data = False
        self._example_counts: deque[int | None] = deque()
        """For each batch that has been chosen and not yet yielded: 0 for a filler, and None if it must be counted."""
        self._sampling: Sampling | None = None
        """How a listed loader forms its batches. It is None for a stream."""
        self._global_batch = world
        """The items in a global batch. They are whole batches for a stream or a custom batch sampler."""
        self._order: Sequence[Any] = ()
        """A listed loader's items in this epoch."""
        self._preview: BatchPreview | ReadAhead | None = None

        sampling = listed_sampling(loader)
        if sampling is not None:
            # A copy of the loader takes its indices from `_indices` in place of its sampler.
            self._loader = drawing_from(loader, sampling, self._indices)
            self._sampling = sampling
            if job.is_pooled:
                inner = inner_loader(self._loader)
                self._preview = ReadAhead(inner) if ReadAhead.serves(inner) else BatchPreview(loader)
            self.sampler_state = SamplerState(sampling.sampler, loader.dataset)
            self._global_batch = sampling.batch if split_batches else sampling.batch * world
        self._check_global_batch(split_batches)

    def _check_global_batch(self, split_batches: bool) -> None:
        world = self._lockstep.world
        is_listed = self._sampling is not None
        is_divisible = is_listed and self._global_batch % world == 0
        if split_batches and not is_divisible:
            fix = f"use a dataset with a length and a batch_size that is a multiple of {world}"
            raise DataError(f"split_batches=True cannot divide this loader's batches among {world} workers", fix)
        if is_listed and len(self) == 0:
            what = f"The dataset does not fill one global batch of {self._global_batch} examples"
            raise DataError(what, "use a smaller batch size, fewer workers or drop_last=False")

    def __len__(self) -> int:
        """Return the number of global batches. Raises TypeError for a stream without a length."""
        if self._sampling is None:
            return _divide_rounding_up(len(self._loader), self._global_batch)
        items = self._sampling.count(self._epoch_seed) or 0
        if self._sampling.drop_last:
            return items // self._global_batch
        return _divide_rounding_up(items, self._global_batch)

    # Reading a pass ---------------------------------------------------------------------------------------------------

    def _read_epoch(self, first: int) -> Iterator[Any]:
        """Begin the next pass, and yield this worker's batches from the index `first` on. Call `_agree_on_data` before.

        Only a resumed run has a `first` above 0. The batches before it stay unread, or else are loaded and dropped.
        """
        self._begin_pass()
        can_leave_unread = self._sampling is None or self._can_skip_indices
        self._left_unread = first if can_leave_unread else 0
        length = self.length_if_known()
        batches = self._stream() if self._sampling is None else self._loader  # That loader draws from `_indices`.
        loaded = 0
        for batch in batches:
            loaded += 1
            examples = self._take_example_count()
            number = self._left_unread + loaded  # It counts the epoch's batches from 1.
            if number <= first:
                continue
            batch = self._lockstep.loop.align(batch)  # The machines that form one worker need the same batch.
            info = BatchInfo(
                examples=count_examples(batch) if examples is None else examples,
                is_padded=loaded <= CHECKED_BATCHES and has_padding(batch),
                length=length,
                epoch=self.epoch - len(self._peeks),  # The user sees only the epochs that have trained.
                number=number,
            )
            self.pending.append(info)
            self._show_batches(batch, number, loaded)
            yield batch
        # A loop that reads ahead may train on this pass's last batches after it has opened the next pass. One that has
        # taken up none of them, as in `list(loader)`, has only looked at the data.
        has_taken_up_batch = len(self.pending) < loaded
        self._may_train_on_pending = has_taken_up_batch

    def _show_batches(self, batch: Any, number: int, loaded: int) -> None:
        """Offer the batches from this one on. It has this `number` in the epoch, and is the last of those `loaded`."""
        if self._preview is None:
            return
        if isinstance(self._preview, ReadAhead):
            self._preview.on_batch(batch, loaded)
        else:
            self._preview.on_batch(batch, functools.partial(self._indices_after, number))
        self._lockstep.loop.show_batches(self._preview)

    def _agree_on_data(self) -> None:
        """Give all workers the same seed, and check that they have the same dataset. Each is done only once."""
        self._choose_seed()
        if not self._has_compared_data:
            self._has_compared_data = True
            self._lockstep.compare_data(self.unsharded)

    def _choose_seed(self) -> None:
        """Set `seed` once. A seed that the script has set changes the order, as it does in one process."""
        if self.seed is not None:
            return
        job_seed = self._lockstep.worker.job.seed
        # The workers may have different seeds, but they need the same order.
        script_seed = self._lockstep.broadcast("the seed", torch.initial_seed() % SCRIPT_SEEDS)
        has_own_seed = script_seed != job_seed
        self.seed = job_seed + script_seed * SEEDS_PER_JOB if has_own_seed else job_seed

    @property
    def _epoch_seed(self) -> int:
        """The seed of the current epoch's order."""
        seed = self.seed or 0
        epoch = max(self.epoch, 0)  # `len()` may be called before the first pass.
        return (seed * SEEDS_PER_JOB + epoch) % 2**63

    def _begin_pass(self) -> None:
        """Note whether the previous pass was a peek, forget its leftovers, and advance to the next epoch."""
        self._peeks = self.peeks_so_far()
        self._backwards_before_pass = self._lockstep.backward_passes
        self.epoch += 1
        self._example_counts.clear()
        if not self._may_train_on_pending:
            self.pending.clear()
        self._may_train_on_pending = False  # Only a pass that is read to its end sets it again.

    def peeks_so_far(self, is_in_pass: bool = False) -> list[int]:
        """Return the numbers of the finished passes that were peeks, because no `backward()` has followed their start.

        Args:
            is_in_pass: Whether the latest pass is still running, so that it may yet train.
        """
        is_latest_untrained = self._backwards_before_pass == self._lockstep.backward_passes
        if is_latest_untrained and not is_in_pass:
            return [*self._peeks, self.epoch]
        return self._peeks

    @property
    def _can_skip_indices(self) -> bool:
        """Whether a listed loader can leave batches unread. Loader processes need them all for their random state."""
        return self._sampling is not None and not self._loader.num_workers

    def length_if_known(self) -> int:
        try:
            return len(self)
        except TypeError:  # A stream need not have a length.
            return 0

    def _take_example_count(self) -> int | None:
        """Return what `_indices` or `_stream` has noted for the batch that has just been loaded."""
        if not self._example_counts:
            what = f"{type(self.unsharded).__name__} yields batches that its sampler did not choose"
            raise DataError(f"{what}, so it cannot be divided among the workers", "use a plain DataLoader")
        return self._example_counts.popleft()

    # Choosing this worker's batches -----------------------------------------------------------------------------------

    def _indices(self) -> Iterator[Any]:
        """Yield this worker's batches of indices for a listed loader, so that it loads no other examples."""
        sampling = self._sampling
        assert sampling is not None
        rank = self._lockstep.rank
        world = self._lockstep.world
        size = self._global_batch
        # In a resumed run, `shuffling` gives the sampler the state that it had at the saved run's shuffle.
        order = self.sampler_state.shuffling(self.epoch, functools.partial(self._shuffle, sampling))
        self._order = order
        self._check_same_on_all_workers("order of examples", digest(order))
        end = len(order) - len(order) % size if sampling.drop_last else len(order)
        starts = range(0, end, size)
        # The offset is 0, except in federated learning: a client starts further on in each round, and wraps around.
        offset = self._lockstep.loop.first_batch(len(starts))
        rotated_starts = itertools.chain(starts[offset:], starts[:offset])
        for start in itertools.islice(rotated_starts, self._left_unread, None):
            items = order[start : start + size]
            # A custom batch sampler's items are whole batches already, one for each worker.
            batches = items if sampling.yields_batches else split(items, size // world, world)
            if rank < len(batches):
                own = batches[rank]
                self._example_counts.append(len(own) if isinstance(own, list) else None)
                yield own
            else:  # This worker gets a filler.
                self._example_counts.append(0)
                yield batches[0]

    def _indices_after(self, number: int, distance: int) -> Sequence[Any]:
        """Return the indices of the only worker's batch that comes `distance` after the epoch's batch `number`."""
        assert self._sampling is not None
        return self._sampling.batch_at(self._order, (number - 1 + distance) * self._global_batch)

    def _shuffle(self, sampling: Sampling) -> Sequence[Any]:
        """Return all items of this epoch, in the order of the script's sampler."""
        self.sampler_state.before_shuffle(self.epoch)
        # Only a copy of the script's loader runs. The original would draw a seed for its loader processes now, from a
        # generator that its sampler may share, so the order stays that of one process only if that draw is made.
        consume_base_seed(self.unsharded, is_first=self.epoch == 0)
        if self.draws.covers(self.epoch):
            with self.draws.drawing(self.epoch):
                return sampling.plain_order()
        is_plain_program = bool(self._lockstep.worker.job.command)  # `paceline run` has started an unchanged script.
        if is_plain_program:
            return self._shuffle_as_plain_program(sampling)
        return sampling.order(self._epoch_seed)

    def _shuffle_as_plain_program(self, sampling: Sampling) -> Sequence[Any]:
        """Shuffle as the script does without paceline: from PyTorch's global generator.

        The workers' generators may differ, so all use the state of the worker that writes the program's files.
        """
        own_state = torch.get_rng_state().numpy().tobytes()
        writers_state = self._lockstep.broadcast("the random state", own_state)
        generator = torch.Generator()
        generator.set_state(torch.frombuffer(bytearray(writers_state), dtype=torch.uint8))
        order = sampling.order(self._epoch_seed, generator)
        # The shuffle advances the global generator as in one process. A worker with another state keeps that.
        if own_state == writers_state:
            torch.set_rng_state(generator.get_state())
        return order

    def _stream(self) -> Iterator[Any]:
        """Read all of a stream's batches with the same random numbers as the other workers, and yield this worker's."""
        rank = self._lockstep.rank
        world = self._lockstep.world
        stream = read_shared(
            self.bookmarks,
            epoch=self.epoch,
            seed=self._epoch_seed,
            skip=self._left_unread * world,
            on_start=functools.partial(self._check_same_on_all_workers, "first batch"),
            draws=self.draws,
        )
        for batches in rounds(self._loader, stream, world):  # Each group has `world` batches, except the last.
            if rank < len(batches):
                self._example_counts.append(None)
                yield batches[rank]
            else:  # This worker gets a filler.
                self._example_counts.append(0)
                yield batches[0]

    def _check_same_on_all_workers(self, what: str, own_digest: str) -> None:
        """Set `digest`, and raise DataError if another worker's differs, because their shards could then overlap."""
        self.digest = own_digest
        if self._lockstep.world == 1:
            return
        digests = self._lockstep.gather("start of an epoch", own_digest)
        if len(set(digests.values())) > 1:
            raise DataError(
                f"The training loader's {what} differs between workers in epoch {self.epoch}",
                "give every worker the whole dataset and the same seed; paceline splits it. If a Trainer's workers "
                "have their own seeds, set its data_seed",
            )
