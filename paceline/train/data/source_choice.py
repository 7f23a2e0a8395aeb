"""Choose how a loader is sharded."""

import contextlib
from collections.abc import Iterable, Mapping, Sized
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, Dataset, IterableDataset, Sampler

from paceline.client.connection import Client
from paceline.errors import DataError
from paceline.protocol import messages as m
from paceline.train import generators
from paceline.train.data.batch_sources import (
    WHOLE,
    BatchSource,
    FsdpSlice,
    OwnDataLoader,
    UnshardedSource,
)
from paceline.train.data.dispatched_source import DispatchedSource
from paceline.train.data.epoch_order import copy_loader
from paceline.train.data.loader_views import listed_sampling
from paceline.train.data.strided_sources import EndlessSource, OwnDataSource, StridedSource
from paceline.utils.log import notice
from paceline.utils.torch_private import DataLoaderIterator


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
        if world * share.ranks > 1 and _holds_iterator(loader) and not _samples_a_share(loader, world * share.ranks):
            return StridedSource(loader, rank, world, seed, client, share)
        return EndlessSource(loader, rank, world, seed, client, share)
    count = sampling.count(seed) or 0
    what = "batches" if sampling.yields_batches else "examples"
    if count < world:
        raise DataError(f"the dataset has {count} {what} for {world} workers", "use fewer workers or more data")
    batch = sampling.batch * share.ranks
    if sampling.drop_last and count < batch:
        problem = f"the dataset has {count} examples, less than one batch of {batch}, and drop_last is set"
        raise DataError(problem, "use a smaller batch_size or drop_last=False")
    source = DispatchedSource(loader, sampling, seed, client, share)
    source.spec = m.DataSpec(count, batch, sampling.drop_last)
    return source


def reject_undivided(loader: Any, readers: int) -> None:
    """Raise DataError for a DataLoader that has ignored the sampler of `prepare`, unless it needs no dividing."""
    if readers == 1:
        return
    what = f"{type(loader).__name__} has its own iterator, which prepare() cannot divide among the workers"
    if not _samples_a_share(loader, readers):
        raise DataError(what, "prepare a plain DataLoader, or an iterable that is no DataLoader and yields its batches")
    notice(f"{what}, so each reads all that it yields. If that is the worker's own share, pass shard=False")


def _holds_iterator(loader: DataLoader[Any]) -> bool:
    """Return whether a subclass has opened an iterator already, which another sampler would not reach."""
    return any(isinstance(each, DataLoaderIterator) for name, each in vars(loader).items() if name != "_iterator")


def _samples_a_share(loader: DataLoader[Any], readers: int) -> bool:
    """Return whether the script may have divided the data itself, because a sampler covers only one reader's share."""
    samplers = generators.find([loader.sampler, loader.batch_sampler], depth=4, is_wanted=_is_sized_sampler)
    dataset: Any = loader.dataset
    with contextlib.suppress(TypeError):  # no len()
        return any(len(each) <= -(-len(dataset) // readers) for each in samplers)
    return False


def _is_sized_sampler(thing: Any) -> bool:
    return isinstance(thing, Sampler) and isinstance(thing, Sized) and not isinstance(thing, BatchSampler)
