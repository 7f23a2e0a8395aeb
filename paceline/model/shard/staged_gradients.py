"""Hold the contributions that a shard has received until they are reduced or dropped."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch

from paceline.errors import FrameError
from paceline.model.layout import Chunk
from paceline.model.table_spec import TableSpec
from paceline.model.tensor_bytes import Bytes, dtype_of, from_bytes
from paceline.model.weighted_sums import Packed

Key = tuple[int, ...]
"""Identifies a contribution. The first item is the worker, and the last is its step."""

Term = tuple[Key, float, float]
"""A contribution's key, its coefficient in the sum, and its delay compensation strength (`lam`)."""

Rows = tuple[np.ndarray, torch.Tensor]
"""Ids [n] of a sparse table, and as many rows [n, dim]."""


@dataclass(frozen=True, slots=True)
class StagedTerm:
    """A term with its staged gradients, by chunk and by table."""

    key: Key
    coefficient: float
    lam: float
    chunks: Mapping[int, Packed]
    rows: Mapping[int, Rows]

    def chunk(self, chunk: Chunk) -> Packed:
        if chunk.index not in self.chunks:
            raise FrameError(f"contribution {self.key} came without its chunk {chunk.index}")
        return self.chunks[chunk.index]


Decode = Callable[[Bytes, Chunk, Sequence[int]], torch.Tensor]
"""Decodes a payload into the values of a chunk's slices at the given positions."""


def decode_raw(payload: Bytes, chunk: Chunk, positions: Sequence[int]) -> torch.Tensor:
    return from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel_of(positions),))


class StagedGradients:
    """Received contributions, by key."""

    def __init__(self, decode: Decode) -> None:
        self.decode = decode
        self._chunks: dict[Key, dict[int, Packed]] = {}
        self._borrowed: dict[Key, set[int]] = {}
        self._rows: dict[Key, dict[int, Rows]] = {}

    def __len__(self) -> int:
        return len(self._chunks.keys() | self._rows.keys())

    def add(
        self, key: Key, chunk: Chunk, present: Sequence[int] | None, payload: Bytes, lent: bool, coded: bool
    ) -> None:
        """Stage one chunk of a contribution; see `ShardStore.stage`."""
        everything = tuple(range(len(chunk.slices)))
        positions = everything if present is None else tuple(present)
        ascending = present is None or all(a < b for a, b in pairwise(positions))
        known = not positions or (positions[0] >= 0 and positions[-1] < len(everything))
        is_partial_buffer = chunk.kind == "buffer" and positions not in (everything, ())
        if chunk.kind == "frozen" or not (ascending and known) or is_partial_buffer:
            of = f"{chunk.kind} chunk {chunk.index}, which has {len(everything)} slices"
            raise FrameError(f"a push of slices {list(positions)} of {of}")
        decode = self.decode if coded else decode_raw
        packed = Packed(positions, decode(payload, chunk, positions))
        self._chunks.setdefault(key, {})[chunk.index] = packed
        if lent:
            self._borrowed.setdefault(key, set()).add(chunk.index)

    def add_rows(self, key: Key, table: int, spec: TableSpec, payload: Bytes) -> None:
        """Stage a table's row gradients; see `ShardStore.stage_rows`."""
        dtype = dtype_of(spec.dtype)
        view = memoryview(payload)
        count, rest = divmod(view.nbytes, 8 + spec.dim * dtype.itemsize)
        if rest:
            raise FrameError(f"a push of {view.nbytes} bytes to table {spec.name} is not a whole number of rows")
        ids = np.frombuffer(view[: 8 * count], np.int64)
        self._rows.setdefault(key, {})[table] = (ids, from_bytes(view[8 * count :], dtype, (count, spec.dim)))

    def copy_borrowed(self, worker: int) -> None:
        for key in [key for key in self._borrowed if key[0] == worker]:
            staged = self._chunks.get(key, {})
            for index in self._borrowed.pop(key) & staged.keys():
                staged[index] = Packed(staged[index].positions, staged[index].values.clone())

    def take(self, terms: Sequence[Term]) -> list[StagedTerm]:
        """Remove all these terms, and return those with a nonzero coefficient, in order."""
        taken = [StagedTerm(*term, self._chunks.get(term[0], {}), self._rows.get(term[0], {})) for term in terms]
        for key, _, _ in terms:
            self.drop(key)
        return [term for term in taken if term.coefficient != 0.0]

    def drop(self, key: Key) -> None:
        self._chunks.pop(key, None)
        self._rows.pop(key, None)
        self._borrowed.pop(key, None)
