"""Read and override the batch size of a DataLoader, for the job's `batch_size` setting."""

from typing import Any

from torch.utils.data import BatchSampler, DataLoader

from paceline.errors import DataError
from paceline.train.data.epoch_order import copy_loader


def batch_size_of(loader: Any) -> int:
    """Return the batch size of a DataLoader that uses PyTorch's own batch sampler, and 0 for anything else."""
    sampler = getattr(loader, "batch_sampler", None) if isinstance(loader, DataLoader) else None
    return sampler.batch_size if type(sampler) is BatchSampler else 0


def resized(loader: Any, batch_size: int) -> Any:
    """Return a copy of `loader` with this batch size, or `loader` itself if `batch_size` is 0.

    Raises:
        DataError: The loader has no batch size that can be changed.
    """
    if not batch_size:
        return loader
    if not batch_size_of(loader):
        raise DataError(
            f"batch_size = {batch_size}, but prepare() got no DataLoader with a batch size",
            "leave batch_size out of the job, or prepare a DataLoader without a custom batch_sampler",
        )
    copy, inner = copy_loader(loader)
    sampler = BatchSampler(loader.batch_sampler.sampler, batch_size, loader.batch_sampler.drop_last)
    vars(inner).update(batch_size=batch_size, batch_sampler=sampler, generator=loader.generator)
    return copy
