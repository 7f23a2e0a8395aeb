"""Copy-on-write memory for a shard's chunks. Sends, checkpoints and delay compensation read it in place. If a reader is
still active at the next write, the chunk moves to a copy."""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.model.layout import ITEMSIZES, Chunk
from paceline.model.tensor_bytes import dtype_of

BLOCK_BYTES = 64
"""Chunks are padded to whole vector registers, so that kernels round an element the same way at any position."""


class ShardMemory:
    """One zero-initialized tensor per chunk. `blocks` are padded to `BLOCK_BYTES`, and `flats` are their unpadded
    views. `make(chunk)` allocates a block, by default in private memory."""

    def __init__(self, chunks: Sequence[Chunk], make: Callable[[Chunk], Tensor] | None = None) -> None:
        self._allocate = make or (
            lambda chunk: torch.zeros(block_numel(chunk), dtype=dtype_of(chunk.dtype), device="cpu")
        )
        self._allocation_lock = threading.Lock()
        self._chunks = {chunk.index: chunk for chunk in chunks}
        self.blocks = {chunk.index: self._allocate(chunk) for chunk in chunks}
        self.flats = {chunk.index: self.blocks[chunk.index][: chunk.numel] for chunk in chunks}
        self.revisions: Counter[int] = Counter()
        """How often each chunk was opened for writing."""
        self._snapshots: dict[int, weakref.ref[np.ndarray[Any, Any]]] = {}
        self._lent: dict[int, list[Callable[[], bool]]] = {}
        self._read: dict[int, dict[int, Tensor]] = {}
        self._remembered: set[int] = set()
        self._spare: dict[int, list[tuple[Tensor, list[Callable[[], bool]]]]] = {}

    def add(self, chunk: Chunk, values: Tensor) -> None:
        """Hold one more chunk, which was kept on disk until now."""
        self._chunks[chunk.index] = chunk
        self.blocks[chunk.index] = self._allocate(chunk)
        self.flats[chunk.index] = self.blocks[chunk.index][: chunk.numel].copy_(values)

    def snapshot(self, index: int) -> memoryview:
        """Return a chunk's current bytes. They do not change while the view, or a slice of it, is alive."""
        snapshot = self._snapshots.get(index)
        array = snapshot() if snapshot is not None else None
        if array is None:
            array = self.flats[index].view(torch.uint8).numpy()
            self._snapshots[index] = weakref.ref(array)
        return array.data

    def lend(self, index: int, done: Callable[[], bool]) -> Tensor:
        """Return a chunk's memory for a reader in another process. It does not change until `done()` is true."""
        readers = self._lent.setdefault(index, [])
        readers[:] = [each for each in readers if not each()]
        readers.append(done)
        return self.flats[index]

    def writable(self, index: int) -> Tensor:
        """Return a chunk's tensor, copied first if it has readers. It is writable until it gets a new reader."""
        self.revisions[index] += 1
        snapshot = self._snapshots.pop(index, None)
        readers = [done for done in self._lent.pop(index, ()) if not done()]
        if index in self._remembered or readers or (snapshot is not None and snapshot() is not None):
            busy = self.blocks[index]
            self.blocks[index] = self._fresh(index).copy_(busy)
            self.flats[index] = self.blocks[index][: self._chunks[index].numel]
            if index not in self._remembered:
                self._spare.setdefault(index, []).append((busy, [*readers, *_views(snapshot)]))
            self._remembered.discard(index)
        return self.flats[index]

    def _fresh(self, index: int) -> Tensor:
        """Reuse a block whose readers have finished, or allocate one."""
        spare = self._spare.get(index, [])
        for position, (flat, readers) in enumerate(spare):
            if all(done() for done in readers):
                del spare[position]
                return flat
        with self._allocation_lock:  # Different chunks may be updated in different threads.
            return self._allocate(self._chunks[index])

    def remember(self, worker: int, indices: Iterable[int]) -> None:
        """Retain the current values of these chunks as the weights that `worker` has read."""
        self._read.setdefault(worker, {}).update((index, self.flats[index]) for index in indices)
        self._remembered.update(indices)

    def forget(self, worker: int) -> None:
        self._read.pop(worker, None)

    def read_by(self, worker: int, index: int) -> Tensor | None:
        """Return the values that were remembered for `worker`, or None."""
        return self._read.get(worker, {}).get(index)


def block_numel(chunk: Chunk) -> int:
    """Return a chunk's element count, including padding."""
    return -(-chunk.nbytes // BLOCK_BYTES) * BLOCK_BYTES // ITEMSIZES[chunk.dtype]


def split(chunk: Chunk, values: Tensor) -> tuple[Tensor, ...]:
    """Views of the values of each slice of a chunk."""
    return values.split([span.numel for span in chunk.slices])


def _views(snapshot: weakref.ref[np.ndarray[Any, Any]] | None) -> list[Callable[[], bool]]:
    return [] if snapshot is None else [lambda: snapshot() is None]
