"""The memory of a shard's pieces, shared for as long as nobody writes.

What is shown to be sent, and what a worker is remembered to have read, is the piece's own memory. A write that comes
while such a reader is left goes to a copy, which takes the memory's place; the reader keeps what it has.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.state.layout import WIDTHS, Piece
from paceline.state.tensors import dtype_of

BLOCK_BYTES = 64
"""A whole number of vector registers: kernels over blocks compute each element alike, wherever it is in its piece."""


class Memory:
    """One flat tensor a piece, zero at first, and behind it zeros up to a whole number of `BLOCK_BYTES`, as `blocks`.
    `make(piece)` gives memory for a block, by default this process's own."""

    def __init__(self, pieces: Sequence[Piece], make: Callable[[Piece], Tensor] | None = None) -> None:
        self._make = make or (lambda piece: torch.zeros(block_numel(piece), dtype=dtype_of(piece.dtype)))
        self._pieces = {piece.index: piece for piece in pieces}
        self.blocks = {piece.index: self._make(piece) for piece in pieces}
        self.flats = {piece.index: self.blocks[piece.index][: piece.numel] for piece in pieces}
        self.revisions: Counter[int] = Counter()
        """How often each piece was opened for writing."""
        self._shown: dict[int, weakref.ref[np.ndarray[Any, Any]]] = {}
        self._lent: dict[int, list[Callable[[], bool]]] = {}
        self._read: dict[int, dict[int, Tensor]] = {}
        self._kept: set[int] = set()
        self._spare: dict[int, list[tuple[Tensor, list[Callable[[], bool]]]]] = {}

    def add(self, piece: Piece, values: Tensor) -> None:
        """Hold one more piece, which was kept on disk until now."""
        self._pieces[piece.index] = piece
        self.blocks[piece.index] = self._make(piece)
        self.flats[piece.index] = self.blocks[piece.index][: piece.numel].copy_(values)

    def show(self, index: int) -> memoryview:
        """The bytes of piece `index` as they are now. They do not change while the view, or a part of it, is alive."""
        shown = self._shown.get(index)
        array = shown() if shown is not None else None
        if array is None:
            array = self.flats[index].view(torch.uint8).numpy()
            self._shown[index] = weakref.ref(array)
        return array.data

    def lend(self, index: int, done: Callable[[], bool]) -> Tensor:
        """The memory of piece `index`, for a reader outside this process: it does not change until `done()` holds."""
        readers = self._lent.setdefault(index, [])
        readers[:] = [each for each in readers if not each()]
        readers.append(done)
        return self.flats[index]

    def writable(self, index: int) -> Tensor:
        """The flat tensor of piece `index`, read by nobody else: it may be written until it is next shown or kept."""
        self.revisions[index] += 1
        shown = self._shown.pop(index, None)
        readers = [done for done in self._lent.pop(index, ()) if not done()]
        if index in self._kept or readers or (shown is not None and shown() is not None):
            busy = self.blocks[index]
            self.blocks[index] = self._fresh(index).copy_(busy)
            self.flats[index] = self.blocks[index][: self._pieces[index].numel]
            if index not in self._kept:
                self._spare.setdefault(index, []).append((busy, [*readers, *_views(shown)]))
            self._kept.discard(index)
        return self.flats[index]

    def _fresh(self, index: int) -> Tensor:
        """Memory for another copy of piece `index`: what its readers have done with, or new."""
        spare = self._spare.get(index, [])
        for position, (flat, readers) in enumerate(spare):
            if all(done() for done in readers):
                del spare[position]
                return flat
        return self._make(self._pieces[index])

    def remember(self, worker: int, indices: Iterable[int]) -> None:
        """Keep the pieces `indices` as they are now as those that `worker` has read, beside others that it has."""
        self._read.setdefault(worker, {}).update((index, self.flats[index]) for index in indices)
        self._kept.update(indices)

    def forget(self, worker: int) -> None:
        """Keep nothing for `worker`."""
        self._read.pop(worker, None)

    def read_by(self, worker: int, index: int) -> Tensor | None:
        """The flat tensor of piece `index` as `worker` has read it, None where nothing is kept."""
        return self._read.get(worker, {}).get(index)


def block_numel(piece: Piece) -> int:
    """The elements of a piece's block."""
    return -(-piece.nbytes // BLOCK_BYTES) * BLOCK_BYTES // WIDTHS[piece.dtype]


def split(piece: Piece, values: Tensor) -> tuple[Tensor, ...]:
    """Views of the values of each slice of a piece."""
    return values.split([part.numel for part in piece.slices])


def _views(shown: weakref.ref[np.ndarray[Any, Any]] | None) -> list[Callable[[], bool]]:
    return [] if shown is None else [lambda: shown() is None]
