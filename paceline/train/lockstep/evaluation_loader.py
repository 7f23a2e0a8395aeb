"""Divide the batches of an evaluation among the workers. Each batch is one that a single process would compute."""

import contextlib
import dataclasses
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from paceline.errors import DataError
from paceline.protocol.messages.gather import EVALUATION
from paceline.train.data.epoch_order import Sampling, digest
from paceline.train.data.loader_state import LoaderBookmarks
from paceline.train.data.loader_views import drawing_from, listed_sampling
from paceline.train.data.shared_stream import read_shared, rounds
from paceline.train.lockstep.steps import Lockstep
from paceline.train.lockstep.training_loader import LoaderWrapper
from paceline.utils.log import notice

DIVIDED = (
    "the evaluation loop gathers its results, so the workers divide its batches, and a sum that it does not gather "
    "covers one share. Pass divide_evaluation=True to confirm this, or False"
)
UNDIVIDED = (
    "every worker evaluates all batches, because the script has read the loader's length before its loop showed that "
    "it gathers. To divide the batches, as under DDP, pass divide_evaluation=True"
)
OWN_DATA = (
    "the workers' evaluation loaders differ, so each evaluates all of its own batches. Pass divide_evaluation=False "
    "to confirm this, or give every worker the same dataset"
)


@dataclasses.dataclass(slots=True)
class EvaluationBatch:
    """The batch that a worker is evaluating.

    It `is_shared` if all workers have it, `is_last` in one process's order, and `is_filler` if it repeats another
    worker's. An integration sets `was_gathered` if the script has gathered values for the batch's rows.
    """

    is_shared: bool = False
    is_last: bool = False
    is_filler: bool = False
    was_gathered: bool = False


class EvaluationLoader(LoaderWrapper):
    """Yields every `world`-th batch of `loader`, after pending local steps were exchanged.

    Args:
        divides: False gives every worker all batches. None does so for the first batch, and divides the others if the
            script has gathered that one's results and has not asked for the undivided length.
        fills: Whether all workers get equally many batches, as they must to gather after each.

    A pass is not divided if the other workers do not make it.
    """

    def __init__(self, loader: Any, lockstep: Lockstep, divides: bool | None, fills: bool = True) -> None:
        super().__init__(loader, lockstep)
        self.divides = divides if lockstep.world > 1 else False
        self._fills = fills
        self._shared_batches = 0
        self._passes = 0
        self._has_told_length = self._has_divided = self._is_whole = False
        self.is_division_optional = False
        """Whether a pass stays undivided if the workers' loaders differ, although `divides` is True."""
        self._rank = lockstep.rank
        self._world = lockstep.world

    @property
    def can_give_each_a_batch(self) -> bool:
        """Whether the loader is known to have a batch for every worker."""
        return listed_sampling(self._loader) is not None and len(self._loader) >= self._lockstep.world

    def has_same_size_everywhere(self) -> bool:
        """Return whether the other workers are about to evaluate as many examples and batches. All call this."""
        sampling = listed_sampling(self._loader)
        return self._agree("" if sampling is None else f"{sampling.count(0)} in {len(self._loader)}")

    def __len__(self) -> int:
        length = len(self._loader)
        shared = self._shared_batches
        if self._is_whole:
            return length
        if not (self.divides or shared):
            self._has_told_length |= not self._has_divided  # The script may divide a sum by it.
            return length
        return shared + len(range(shared + (0 if self._fills else self._rank), length, self._world))

    def __iter__(self) -> Iterator[Any]:
        lockstep = self._lockstep
        lockstep.synchronize()
        steps = lockstep.steps
        self._shared_batches = 0
        self._passes += 1
        try:
            for batch, lockstep.evaluated in self._batches():
                align = functools.partial(lockstep.loop.align, batch)
                yield lockstep.loop.maybe_solo("a batch to evaluate", align, can_repeat=False)
                if lockstep.steps != steps:
                    raise DataError(
                        "The optimizer stepped during a pass over a loader that was prepared for evaluation",
                        "prepare the training loader once and before the other loaders",
                    )
        finally:
            lockstep.evaluated = None
            is_divided = (self.divides or self._shared_batches) and not self._is_whole
            self._is_whole = False
            lockstep.has_read_in_full = lockstep.world > 1 and not is_divided

    def _batches(self) -> Iterator[tuple[Any, EvaluationBatch]]:
        if self.divides is False:
            yield from _shared(self._loader)
        elif (sampling := listed_sampling(self._loader)) is None:
            yield from self._of_stream()
        else:
            yield from self._of_indices(sampling, sampling.batches(sampling.order(self._passes)))

    def _agree(self, order: str) -> bool:
        """Return whether other workers make this pass too, in the same order. They are then the ones that divide it."""
        orders = self._lockstep.gather(EVALUATION, order)
        self._rank = list(orders).index(self._lockstep.rank)
        self._world = len(orders)
        if len(set(orders.values())) > 1:
            notice(OWN_DATA)
            return False
        return len(orders) > 1

    def _begin_divided(self, order: str) -> bool:
        """Return whether to divide a pass that should be. Raises DataError if differing loaders must be."""
        if self._agree(order):
            return True
        if self._world > 1 and not self.is_division_optional:
            what = "An evaluation loader's examples or their order differ between workers"
            raise DataError(what, "give every worker the whole dataset, or pass divide_evaluation=False")
        self._is_whole = True
        return False

    def _share_until_gathered(self, batches: Iterable[Any], order: str) -> Iterator[tuple[Any, EvaluationBatch]]:
        """Yield all batches, or only the first if the script gathers its results."""
        for index, batch in enumerate(batches):
            yield batch, (current := EvaluationBatch(is_shared=True))
            if index == 0 and current.was_gathered and self._has_told_length:
                notice(UNDIVIDED)
            elif index == 0 and current.was_gathered and self._agree(order):
                self._shared_batches = 1
                self._has_divided = True
                notice(DIVIDED)
                return

    def _of_indices(self, sampling: Sampling, indices: list[Any]) -> Iterator[tuple[Any, EvaluationBatch]]:
        def load(chosen: Iterable[int]) -> Any:
            drawn = [indices[index] for index in chosen]
            settings = {"persistent_workers": False} | self._draw_as_plain_command(sampling)
            return _closing(drawing_from(self._loader, sampling, drawn.__iter__, **settings))

        count = len(indices)
        order = digest(indices)
        if self.divides is None or not self._begin_divided(order):
            with load(range(count)) as batches:
                yield from _shared(batches) if self._is_whole else self._share_until_gathered(batches, order)
            if not self._shared_batches:
                return
        rank = self._rank
        starts = range(self._shared_batches, count - (0 if self._fills else rank), self._world)
        with load([start + rank if start + rank < count else start for start in starts]) as batches:
            for batch, start in zip(batches, starts, strict=True):
                yield batch, EvaluationBatch(is_last=start + rank == count - 1, is_filler=start + rank >= count)

    def _draw_as_plain_command(self, sampling: Sampling) -> dict[str, Any]:
        """Under `paceline run`, let a pass advance PyTorch's generator as usual, since the next shuffle depends on it.

        Return the settings for a copy of the loader. One that only continues a pass draws its seed elsewhere.
        """
        if not self._lockstep.worker.job.command:
            return {}
        if not self._shared_batches:
            sampling.isolated().order(self._passes, generator := torch.default_generator.clone_state())
            torch.set_rng_state(generator.get_state())
        is_continued = self._shared_batches or (self._passes > 1 and self._loader.persistent_workers)
        return {"generator": torch.default_generator.clone_state()} if is_continued else {}

    def _of_stream(self) -> Iterator[tuple[Any, EvaluationBatch]]:
        stream = read_shared(LoaderBookmarks(self._loader), self._passes, seed=self._passes)
        if self.divides is None:
            yield from self._share_until_gathered(stream, "")
        elif not self._begin_divided(""):
            yield from _shared(stream)
        rank = self._rank
        for batches in rounds(self._loader, stream, self._world):
            is_last = rank == len(batches) - 1 and getattr(self._loader, "end_of_dataloader", False)
            yield batches[rank if rank < len(batches) else 0], EvaluationBatch(False, is_last, rank >= len(batches))


def _shared(batches: Iterable[Any]) -> Iterator[tuple[Any, EvaluationBatch]]:
    return ((batch, EvaluationBatch(is_shared=True)) for batch in batches)


@contextlib.contextmanager
def _closing(loader: Any) -> Iterator[Any]:
    """Tell accelerate that a pass has ended early. Otherwise it takes this loader for the active one."""
    try:
        yield loader
    finally:
        if hasattr(loader, "gradient_state") and loader.gradient_state.active_dataloader in [loader]:
            loader.end()
