"""Copy-on-write memory for a parameter server's weights.

The weights are kept in *chunks*, flat tensors that each join slices of some parameters or buffers. Three kinds of
readers use a chunk in place, and may still do so when the next update wants to write to it:

- `snapshot`: a socket that is sending it, or a checkpoint that is being written.
- `lend`: a worker on the same host that copies it out of shared memory.
- `remember`: the server itself, to correct a stale gradient later (delay compensation).

Every writer must therefore call `writable` first. If a reader is still active, that leaves it the old memory, and moves
the chunk to a copy. Otherwise nothing is copied.
"""

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from paceline.model.layout import ITEMSIZES, Chunk
from paceline.model.tensor_bytes import dtype_of

BLOCK_BYTES = 64
"""Chunks are padded to whole vector registers, so that kernels round an element the same way at any position."""

IsDone = Callable[[], bool]
"""Returns whether a reader has finished."""


class _OldBlock(NamedTuple):
    """Memory that a chunk has moved out of. It can be used again once all its readers are done."""

    block: Tensor
    readers: list[IsDone]


class ShardMemory:
    """One tensor for each chunk, by chunk index. They start as zeros.

    Args:
        chunks: The chunks to hold.
        make: Allocates a chunk's block. The default is private memory.
    """

    def __init__(self, chunks: Sequence[Chunk], make: Callable[[Chunk], Tensor] | None = None) -> None:
        self._allocate = make or _private_block
        self._allocation_lock = threading.Lock()
        self._chunks = {chunk.index: chunk for chunk in chunks}
        self.blocks = {chunk.index: self._allocate(chunk) for chunk in chunks}
        """Each chunk's current memory, padded to a multiple of `BLOCK_BYTES`."""
        self.flats = {chunk.index: self.blocks[chunk.index][: chunk.numel] for chunk in chunks}
        """Views of the blocks without the padding."""
        self.revisions: Counter[int] = Counter()
        """How often each chunk was opened for writing."""

        # The readers of each chunk's current block.
        self._snapshots: dict[int, weakref.ref[np.ndarray[Any, Any]]] = {}
        self._borrowers: dict[int, list[IsDone]] = {}
        self._remembered: set[int] = set()

        self._read_by_worker: dict[int, dict[int, Tensor]] = {}
        self._old_blocks: dict[int, list[_OldBlock]] = {}

    def add(self, chunk: Chunk, values: Tensor) -> None:
        """Hold one more chunk, which was kept on disk until now."""
        self._chunks[chunk.index] = chunk
        self.blocks[chunk.index] = self._allocate(chunk)
        self.flats[chunk.index] = self.blocks[chunk.index][: chunk.numel].copy_(values)

    # Readers ----------------------------------------------------------------------------------------------------------

    def snapshot(self, index: int) -> memoryview:
        """Return a chunk's current bytes. They do not change while the view, or a slice of it, is alive."""
        # Every view keeps one NumPy array alive, so a weak reference to that array shows whether any view is left.
        reference = self._snapshots.get(index)
        array = None if reference is None else reference()
        if array is None:
            array = self.flats[index].view(torch.uint8).numpy()
            self._snapshots[index] = weakref.ref(array)
        return array.data

    def lend(self, index: int, done: IsDone) -> Tensor:
        """Return a chunk's memory for a reader in another process. It does not change until `done()` is true."""
        borrowers = self._active_borrowers(index)  # Finished ones would pile up for a chunk that is never written.
        self._borrowers[index] = [*borrowers, done]
        return self.flats[index]

    def remember(self, worker: int, indices: Iterable[int]) -> None:
        """Retain the current values of these chunks as the weights that `worker` has read."""
        read = self._read_by_worker.setdefault(worker, {})
        for index in indices:
            read[index] = self.flats[index]
            self._remembered.add(index)

    def forget(self, worker: int) -> None:
        """Release the values that were remembered for `worker`."""
        self._read_by_worker.pop(worker, None)

    def read_by(self, worker: int, index: int) -> Tensor | None:
        """Return the values that were remembered for `worker`, or None."""
        return self._read_by_worker.get(worker, {}).get(index)

    def _active_borrowers(self, index: int) -> list[IsDone]:
        return [is_done for is_done in self._borrowers.get(index, ()) if not is_done()]

    # Writers ----------------------------------------------------------------------------------------------------------

    def writable(self, index: int) -> Tensor:
        """Return a chunk's tensor, copied first if it has readers. It is writable until it gets a new reader."""
        self.revisions[index] += 1
        readers = self._active_borrowers(index)
        self._borrowers.pop(index, None)
        snapshot = self._snapshots.pop(index, None)
        if snapshot is not None and snapshot() is not None:
            readers.append(_is_collected(snapshot))
        is_remembered = index in self._remembered
        if not readers and not is_remembered:
            return self.flats[index]

        old = self.blocks[index]
        self.blocks[index] = self._free_block(index).copy_(old)
        self.flats[index] = self.blocks[index][: self._chunks[index].numel]
        if is_remembered:
            self._remembered.discard(index)  # Nothing reports when a remembered block is free, so it is not reused.
        else:
            self._old_blocks.setdefault(index, []).append(_OldBlock(old, readers))
        return self.flats[index]

    def _free_block(self, index: int) -> Tensor:
        """Reuse one of the chunk's old blocks whose readers have finished, or allocate one."""
        old_blocks = self._old_blocks.get(index, [])
        for position, old in enumerate(old_blocks):
            if all(is_done() for is_done in old.readers):
                del old_blocks[position]
                return old.block
        with self._allocation_lock:  # Different chunks may be updated in different threads.
            return self._allocate(self._chunks[index])


def round_up_to_block(nbytes: int) -> int:
    """Round a size up to a multiple of `BLOCK_BYTES`."""
    return (nbytes + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES


def block_numel(chunk: Chunk) -> int:
    """Return a chunk's element count, including padding."""
    return round_up_to_block(chunk.nbytes) // ITEMSIZES[chunk.dtype]


def split(chunk: Chunk, values: Tensor) -> tuple[Tensor, ...]:
    """Return views of the values of each slice of a chunk."""
    return values.split([span.numel for span in chunk.slices])


def _private_block(chunk: Chunk) -> Tensor:
    return torch.zeros(block_numel(chunk), dtype=dtype_of(chunk.dtype), device="cpu")


def _is_collected(snapshot: weakref.ref[np.ndarray[Any, Any]]) -> IsDone:
    return lambda: snapshot() is None
