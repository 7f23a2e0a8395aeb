"""The training loader that a library gets: one worker's shard, which can continue where a saved run has stopped.

The base class `ShardReader` in `training_loader.py` divides the data. It reads a *listed* loader by the indices of its
sampler, which `_sampling` describes. Any other loader is a *stream*, of which every worker reads all batches.

A checkpoint holds no order of examples, so a resumed run must bring the sampler's generators to the same state and
shuffle again. If the saved run had drawn 50 batches of epoch 3, `LoopCheckpoints` in `checkpoints.py` does this:

1. It compares `sizes`, or else `layout`, with the saved ones.
2. `seek` makes the random draws of epochs 0 to 2, without loading data.
3. `read(first_to_repeat(50))` shuffles epoch 3, and starts shortly before its 51st batch.

A library that resumes from its own files calls `seek` too, and then sets `skipped`.
"""

from collections.abc import Callable, Iterator
from typing import Any

from paceline.train.data.epoch_order import consume_base_seed
from paceline.train.lockstep.steps import Lockstep
from paceline.train.lockstep.training_loader import ShardReader


class ShardedLoader(ShardReader):
    """One worker's shard of a training loader. All workers must iterate over theirs together.

    Each iteration is a *pass*, and raises the inherited `epoch` by one. That includes a *peek*, which is a pass that
    trains nothing, as in `next(iter(loader))`.

    Args:
        loader: The loader that one process would read.
        lockstep: The connection to the other workers.
        split_batches: Whether the loader's batch size is the global one, instead of each worker's.
        epoch: The number of the first epoch. Lightning may create a new loader in any epoch.

    Attributes:
        first_epoch: The `epoch` argument, which checkpoints store for `seek`.
        open_pass: Starts a pass. `LoopCheckpoints` replaces it, to save and restore the loop between two batches.
        skipped: The number of batches that the next pass leaves out, because a library has resumed from its own files.

    Raises:
        DataError: The loader's batches cannot be divided among the workers.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, split_batches: bool = False, epoch: int = 0) -> None:
        super().__init__(loader, lockstep, split_batches, epoch)
        self.first_epoch = epoch
        self.open_pass: Callable[[ShardedLoader], Iterator[Any]] = ShardedLoader.read
        self.skipped = 0
        self._passes = 0
        """The passes whose random draws this object has made, in `read` or in `skip_epoch`."""

    def __iter__(self) -> Iterator[Any]:
        self._lockstep.loop.begin_epoch()
        return self.open_pass(self)

    def read(self, first: int = 0) -> Iterator[Any]:
        """Yield the next epoch's batches, from the one of index `first` on. By default, that index is `skipped`."""
        self._agree_on_data()
        first = first or self.skipped
        self.skipped = 0
        self._passes += 1
        yield from self._read_epoch(first)

    # What a checkpoint stores -----------------------------------------------------------------------------------------

    @property
    def layout(self) -> str:
        """Describes the sizes that a resumed run must keep. Checkpoints store this text."""
        if self._sampling is None:
            return f"a stream with batch size {getattr(self._loader, 'batch_size', None)}"
        return f"{self._sampling.count(seed=0)} items in global batches of {self._global_batch}"

    @property
    def sizes(self) -> list[int | None]:
        """The items in an epoch, and the examples in a global batch, as checkpoints store them. None means unknown."""
        if self._sampling is None:
            batch_size = getattr(self._loader, "batch_size", None)
            return [None, None if batch_size is None else batch_size * self._global_batch]
        examples = None if self._sampling.yields_batches else self._global_batch
        return [self._sampling.count(seed=0), examples]

    def bookmark(self, drawn: int) -> dict[str, Any] | None:
        """Return a stream's latest `state_dict()` from before the batch that `first_to_repeat` names, if it has one."""
        # For each batch of this worker, the stream has yielded one for every worker.
        return self.bookmarks.latest(self.epoch, (drawn - 1) * self._lockstep.world)

    # Resuming ---------------------------------------------------------------------------------------------------------

    def seek(self, first_epoch: int, epoch: int, peeks: list[int]) -> None:
        """Make `epoch` the next one, with the generators as they were in the saved run.

        If the saved loader began at epoch 2 and `epoch` is 5, it had made three passes. If the resumed script has
        already peeked once, two passes remain to be skipped.

        Args:
            first_epoch: The saved loader's `first_epoch`.
            epoch: The epoch to continue with.
            peeks: The saved loader's `peeks_so_far`.
        """
        self.first_epoch = first_epoch
        first_to_skip = min(first_epoch + self._passes, epoch)
        self.epoch = first_to_skip - 1
        for _ in range(first_to_skip, epoch):
            self.skip_epoch()
        self._peeks = peeks
        self._backwards_before_pass = None  # `peeks` is complete, so this object's latest pass must not be added.

    def skip_epoch(self) -> None:
        """Advance the loader's generators and counters as a pass would, without loading data."""
        self._choose_seed()
        self.epoch += 1
        self._passes += 1
        if self._sampling is None:  # A stream's random numbers depend only on the seed and the epoch.
            return
        # A DataLoader draws a seed in each pass, or only in its first one if it has persistent workers. A real pass
        # makes that draw twice. One is for the copy that loads the batches, which is as old as this object.
        consume_base_seed(self._loader, is_first=self._passes == 1)
        # The other is for the script's own loader, which in one process would have run since epoch 0.
        consume_base_seed(self.unsharded, is_first=self.epoch == 0)
        # A resumed script may have computed its sampler's weights from a skipped, empty epoch. The saved ones return.
        self.sampler_state.undo_replay()
        self._sampling.order(self._epoch_seed)  # The order is not needed, but drawing it advances the sampler.

    def first_to_repeat(self, drawn: int) -> int:
        """Return the index from which a resumed run must read again, if the saved run had `drawn` so many batches.

        The last of them, at `drawn - 1`, is always read again, because a library may have read it only ahead.
        """
        if self._sampling is None:
            return max(drawn - 1, 0)
        if self._can_skip_indices:
            return max(drawn - 2, 0)  # accelerate's loaders read one batch ahead themselves.
        return 0  # Loader processes reach their random state only by loading every batch.
