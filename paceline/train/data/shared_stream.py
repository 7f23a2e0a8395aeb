"""Read a stream alike in several processes, so that each can keep its own turn of the batches."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from paceline.train.data.epoch_draws import EpochDraws
from paceline.train.data.epoch_order import IsolatedRng, digest
from paceline.train.data.loader_state import END, LoaderBookmarks


def read_shared(
    bookmarks: LoaderBookmarks,
    epoch: int,
    seed: int,
    skip: int = 0,
    on_start: Callable[[str], None] | None = None,
    draws: EpochDraws | None = None,
) -> Iterator[Any]:
    """Yield a pass over the loader of `bookmarks`. It draws random numbers of its own, which depend only on `seed`.

    Args:
        bookmarks: They open the pass, through the loader's own state if they can.
        epoch: The pass's epoch.
        seed: The same number in all processes.
        skip: The number of batches to leave out, counted over all processes.
        on_start: Receives the hash of the pass's first batch, also if that batch is left out.
        draws: If they cover the epoch, they replace `seed`. The pass then begins as it does in one process.
    """
    rng = IsolatedRng(seed)
    if draws is not None and not draws.covers(epoch):
        draws = None
    with rng if draws is None else draws.drawing(epoch):
        skipped, batches = bookmarks.open(epoch, skip)
        if not skipped:  # A stream shuffles its files or rows when it is first read.
            batch = next(batches, END)
    if draws is not None:
        rng = draws.for_later_batches()
    if skipped and on_start is not None:
        on_start(bookmarks.first_digest)
    for index in itertools.count(skipped):
        if index:
            with rng:
                batch = next(batches, END)
        if batch is END:
            return
        if index == 0 and on_start is not None:
            on_start(digest(batch))
        if index >= skip:
            yield batch


def rounds(loader: Any, stream: Iterator[Any], size: int) -> Iterator[list[Any]]:
    """Group the batches that are read from `loader`, `size` at a time."""
    while True:
        batches = []
        for batch in itertools.islice(stream, size):
            batches.append(batch)
            if getattr(loader, "end_of_dataloader", False):
                break  # accelerate closes its accumulation window by this flag, and forgets it when exhausted.
        if not batches:
            return
        yield batches
