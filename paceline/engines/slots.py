"""Copies of a server's pieces that workers of this host can read."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.errors import AddressError
from paceline.state.copy_on_write import block_numel
from paceline.state.layout import Piece
from paceline.state.tensors import dtype_of, from_bytes
from paceline.wire import Segment, place


class Slots:
    """Segments with room for one copy of the shard's `pieces` each; `problem` is why there are no (more) of them."""

    def __init__(self, pieces: Sequence[Piece], shared: bool) -> None:
        self.segments: list[Segment] = []
        self.problem = ""
        self._offsets, self._nbytes = place({piece.index: piece.nbytes for piece in pieces})
        self._shared = shared
        self._made: dict[int, int] = {}
        self._slots: dict[int, int] = {}

    def make(self, piece: Piece) -> torch.Tensor:
        """Memory for another copy of a piece, zero: in a segment where there is one, else this process's own."""
        dtype = dtype_of(piece.dtype)
        if piece.index not in self._offsets:
            return torch.zeros(block_numel(piece), dtype=dtype)
        slot = self._made.get(piece.index, 0)
        if self._shared and slot == len(self.segments):
            try:
                self.segments.append(Segment.create(self._nbytes, reserve=slot == 0))
            except AddressError as error:
                self.problem, self._shared = str(error), False
        if slot >= len(self.segments) or piece.nbytes == 0:
            return torch.zeros(block_numel(piece), dtype=dtype)
        self._made[piece.index] = slot + 1
        numel = block_numel(piece)
        view = self.segments[slot].view(self._offsets[piece.index], numel * dtype.itemsize)
        tensor = from_bytes(view, dtype, (numel,))
        self._slots[tensor.data_ptr()] = slot
        return tensor

    def of(self, values: torch.Tensor) -> int:
        """The slot in which this copy of a piece is; -1: in none."""
        return self._slots.get(values.data_ptr(), -1)

    def covers(self, piece: Piece) -> bool:
        """Return whether the segments have room for a piece."""
        return piece.index in self._offsets

    def offset(self, piece: Piece) -> int:
        """Where a piece is in each segment, in bytes."""
        return self._offsets[piece.index]
