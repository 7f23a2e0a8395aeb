"""Read a worker's spilled partition as batches of tensors, in bounded memory."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from torch.utils.data import DataLoader, IterableDataset

from paceline.errors import DataError
from paceline.integrations.spark import columns
from paceline.train.data.batch_sources import OwnDataLoader

WINDOW_BLOCKS = 64
"""The number of blocks that are in memory, and shuffled together."""

Batch = tuple[torch.Tensor, ...]


class Partition:
    """One worker's rows of a DataFrame. `len()` counts them, and may be 0."""

    def __init__(self, descriptor: int, rows: int, shapes: dict[str, Any], seed: int) -> None:
        self._descriptor = descriptor
        self._rows = rows
        self._shapes = shapes
        self._seed = seed

    def __len__(self) -> int:
        return self._rows

    def loader(self, batch_size: int = 32, shuffle: bool = False, dtype: torch.dtype = torch.float32) -> DataLoader:
        """Return a loader for `worker.prepare(..., shard=False)`.

        Args:
            batch_size: The number of rows in a batch. The job's `batch_size` overrides it.
            shuffle: Read blocks of rows in a new order each epoch, and shuffle the rows of 64 blocks at a time.
            dtype: The type of floating-point columns and vectors. Integers become int64.

        Returns:
            A loader of tuples with one dense tensor for each column, in the DataFrame's order.

        Raises:
            DataError: The batch size is not a positive integer.
        """
        if type(batch_size) is not int or batch_size < 1:
            raise DataError(f"batch_size = {batch_size!r}", "give a number of rows, 1 or more")
        return _Loader(_Rows(self, shuffle, dtype), batch_size)

    def _windows(self, epoch: int, shuffle: bool, dtype: torch.dtype) -> Iterator[Batch]:
        """The order depends only on the seed and epoch, so that a retry can skip the batches already trained."""
        if not self._rows:
            return
        rng = np.random.default_rng([self._seed % 2**64, epoch])
        with pa.OSFile(f"/dev/fd/{self._descriptor}") as file:
            reader = pa.ipc.open_file(file)
            order = rng.permutation(reader.num_record_batches) if shuffle else np.arange(reader.num_record_batches)
            for window in np.array_split(order, -(-len(order) // WINDOW_BLOCKS)):
                blocks = [self._decode(reader.get_batch(index), dtype) for index in window]
                tensors = tuple(map(torch.cat, zip(*blocks, strict=True)))
                del blocks
                if shuffle:
                    rows = torch.from_numpy(rng.permutation(len(tensors[0])))
                    tensors = tuple(each.index_select(0, rows) for each in tensors)
                yield tensors

    def _decode(self, block: Any, dtype: torch.dtype) -> Batch:
        return tuple(to_tensor(block[name], shape, dtype) for name, shape in self._shapes.items())


def to_tensor(column: Any, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    """Copy a validated Arrow column into a tensor of `dtype`, int64 or bool."""
    array = columns.to_numpy(column, shape)
    return torch.tensor(array, dtype={"f": dtype, "b": torch.bool}.get(array.dtype.kind, torch.int64))


class _Rows(IterableDataset):
    def __init__(self, partition: Partition, shuffle: bool, dtype: torch.dtype) -> None:
        self._partition = partition
        self._shuffle = shuffle
        self._dtype = dtype

    def __len__(self) -> int:
        return len(self._partition)

    def __iter__(self) -> Iterator[Batch]:
        for window in self.windows(0):
            yield from zip(*window, strict=True)

    def windows(self, epoch: int) -> Iterator[Batch]:
        return self._partition._windows(epoch, self._shuffle, self._dtype)


class _Loader(OwnDataLoader):
    """Slices batches out of windows, which is much faster than collating rows."""

    dataset: _Rows
    batch_size: int

    def __iter__(self) -> Any:
        epoch = self.epoch
        self.epoch += 1
        rest: Batch = ()
        for window in self.dataset.windows(epoch):
            if rest:
                window = tuple(map(torch.cat, zip(rest, window, strict=True)))
            rest = ()
            for start in range(0, len(window[0]), self.batch_size):
                batch = tuple(each[start : start + self.batch_size].clone() for each in window)
                if len(batch[0]) == self.batch_size:
                    yield batch
                else:
                    rest = batch
        if rest:
            yield rest
