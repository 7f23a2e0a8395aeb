"""The contributions that a shard holds, piece by piece, until they are summed or dropped."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch

from paceline.errors import FrameError
from paceline.state.layout import Piece
from paceline.state.row_rules import TableSpec
from paceline.state.sums import Packed
from paceline.state.tensors import Bytes, dtype_of, from_bytes

Key = tuple[int, ...]
"""A contribution: a worker first, its step last."""

Term = tuple[Key, float, float]
"""A contribution in a sum: its key, coefficient, and the lam by which it is compensated for its delay."""

Rows = tuple[np.ndarray, torch.Tensor]
"""Ids [n] of a sparse table, and as many rows [n, dim]."""


@dataclass(frozen=True, slots=True)
class Taken:
    """A term of a sum with what was staged of it: by piece, and by table."""

    key: Key
    coefficient: float
    lam: float
    pieces: Mapping[int, Packed]
    rows: Mapping[int, Rows]

    def piece(self, piece: Piece) -> Packed:
        """What it brings to a piece. Raises FrameError when that is not here."""
        if piece.index not in self.pieces:
            raise FrameError(f"contribution {self.key} came without its piece {piece.index}")
        return self.pieces[piece.index]


Decode = Callable[[Bytes, Piece, Sequence[int]], torch.Tensor]
"""Makes the values of the slices at these positions of a piece from what has travelled in their place."""


def as_they_are(payload: Bytes, piece: Piece, positions: Sequence[int]) -> torch.Tensor:
    """Values that have travelled themselves."""
    return from_bytes(payload, dtype_of(piece.dtype), (piece.numel_of(positions),))


class Staged:
    """What is staged, by key."""

    def __init__(self, decode: Decode) -> None:
        self.decode = decode
        self._pieces: dict[Key, dict[int, Packed]] = {}
        self._lent: dict[Key, set[int]] = {}
        self._rows: dict[Key, dict[int, Rows]] = {}

    def __len__(self) -> int:
        return len(self._pieces.keys() | self._rows.keys())

    def add(
        self, key: Key, piece: Piece, present: Sequence[int] | None, payload: Bytes, lent: bool, coded: bool
    ) -> None:
        """Keep one piece of a contribution; see `ShardStore.stage`."""
        everything = tuple(range(len(piece.slices)))
        positions = everything if present is None else tuple(present)
        ascending = present is None or all(a < b for a, b in pairwise(positions))
        known = not positions or (positions[0] >= 0 and positions[-1] < len(everything))
        is_partial_buffer = piece.kind == "buffer" and positions not in (everything, ())
        if piece.kind == "frozen" or not (ascending and known) or is_partial_buffer:
            of = f"{piece.kind} piece {piece.index}, which has {len(everything)} slices"
            raise FrameError(f"a push of slices {list(positions)} of {of}")
        decode = self.decode if coded else as_they_are
        packed = Packed(positions, decode(payload, piece, positions))
        self._pieces.setdefault(key, {})[piece.index] = packed
        if lent:
            self._lent.setdefault(key, set()).add(piece.index)

    def add_rows(self, key: Key, table: int, spec: TableSpec, payload: Bytes) -> None:
        """Keep a contribution to a table; see `ShardStore.stage_rows`."""
        dtype = dtype_of(spec.dtype)
        view = memoryview(payload)
        count, rest = divmod(view.nbytes, 8 + spec.dim * dtype.itemsize)
        if rest:
            raise FrameError(f"a push of {view.nbytes} bytes to table {spec.name}: no whole number of rows")
        ids = np.frombuffer(view[: 8 * count], np.int64)
        self._rows.setdefault(key, {})[table] = (ids, from_bytes(view[8 * count :], dtype, (count, spec.dim)))

    def own(self, worker: int) -> None:
        """Copy what is in memory that a worker has lent."""
        for key in [key for key in self._lent if key[0] == worker]:
            staged = self._pieces.get(key, {})
            for index in self._lent.pop(key) & staged.keys():
                staged[index] = Packed(staged[index].positions, staged[index].values.clone())

    def take(self, terms: Sequence[Term]) -> list[Taken]:
        """The terms whose coefficient is not 0, in order. Nothing is staged under any of their keys after that."""
        taken = [Taken(*term, self._pieces.get(term[0], {}), self._rows.get(term[0], {})) for term in terms]
        for key, _, _ in terms:
            self.drop(key)
        return [term for term in taken if term.coefficient != 0.0]

    def drop(self, key: Key) -> None:
        """Throw away what is staged under `key`."""
        self._pieces.pop(key, None)
        self._rows.pop(key, None)
        self._lent.pop(key, None)
