"""Hold the gradients that a parameter server has received, until an update uses them or they are discarded.

A *contribution* is one worker's gradient for one step. It arrives in *chunks*, flat tensors that each join *slices* of
some parameters, and in rows of sparse embedding tables. It is only *staged* at first, because the coordinator decides
later whether it is used, and with which others. `ShardStore` calls `add` and `add_rows` for each message, and then
either `take` for an update, or `drop`.
"""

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
"""One summand of an update: a contribution's key, its coefficient, and `lam`, the strength of the correction for a
stale gradient (delay compensation). It is 0 for no correction."""

Rows = tuple[np.ndarray, torch.Tensor]
"""Ids [n] of a sparse table, and as many rows [n, dim]."""

ID_BYTES = 8
"""The size of a row's id in a payload."""


@dataclass(frozen=True, slots=True)
class StagedTerm:
    """A term with its staged gradients, by chunk and by table."""

    key: Key
    coefficient: float
    lam: float
    chunks: Mapping[int, Packed]
    rows: Mapping[int, Rows]

    @property
    def worker(self) -> int:
        return self.key[0]

    @property
    def step(self) -> int:
        return self.key[-1]

    def chunk(self, chunk: Chunk) -> Packed:
        """Return the values for a chunk. Raises FrameError if the contribution lacks it."""
        if chunk.index not in self.chunks:
            raise FrameError(f"contribution {self.key} came without its chunk {chunk.index}")
        return self.chunks[chunk.index]


Decode = Callable[[Bytes, Chunk, Sequence[int]], torch.Tensor]
"""Decodes a payload into the values of a chunk's slices at the given positions."""


def decode_raw(payload: Bytes, chunk: Chunk, positions: Sequence[int]) -> torch.Tensor:
    """The `Decode` of an uncompressed payload."""
    return from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel_of(positions),))


class StagedGradients:
    """The received contributions, by key. `decode` decompresses payloads, and may be replaced at any time."""

    def __init__(self, decode: Decode) -> None:
        self.decode = decode
        self._chunks: dict[Key, dict[int, Packed]] = {}
        self._rows: dict[Key, dict[int, Rows]] = {}
        self._borrowed: dict[Key, set[int]] = {}
        """The chunks of each contribution whose values are still in its worker's shared memory."""

    def __len__(self) -> int:
        return len(self._chunks.keys() | self._rows.keys())

    def add(
        self, key: Key, chunk: Chunk, present: Sequence[int] | None, payload: Bytes, lent: bool, coded: bool
    ) -> None:
        """Stage one chunk of a contribution, in place of any earlier copy. `ShardStore.stage` has the arguments."""
        slice_count = len(chunk.slices)
        positions = tuple(range(slice_count)) if present is None else tuple(present)
        is_valid = present is None or _are_valid_positions(chunk, positions)
        if chunk.kind == "frozen" or not is_valid:
            described = f"{chunk.kind} chunk {chunk.index}, which has {slice_count} slices"
            raise FrameError(f"a push of slices {list(positions)} of {described}")
        decode = self.decode if coded else decode_raw
        packed = Packed(positions, decode(payload, chunk, positions))
        self._chunks.setdefault(key, {})[chunk.index] = packed
        if lent:
            self._borrowed.setdefault(key, set()).add(chunk.index)

    def add_rows(self, key: Key, table: int, spec: TableSpec, payload: Bytes) -> None:
        """Stage a table's row gradients. The payload has all the ids, and then as many rows."""
        dtype = dtype_of(spec.dtype)
        view = memoryview(payload)
        count, leftover = divmod(view.nbytes, ID_BYTES + spec.dim * dtype.itemsize)
        if leftover:
            raise FrameError(f"a push of {view.nbytes} bytes to table {spec.name} is not a whole number of rows")
        ids = np.frombuffer(view[: ID_BYTES * count], np.int64)
        gradients = from_bytes(view[ID_BYTES * count :], dtype, (count, spec.dim))
        self._rows.setdefault(key, {})[table] = (ids, gradients)

    def copy_borrowed(self, worker: int) -> None:
        """Copy what is still staged out of a worker's shared memory, which its next gradient will overwrite."""
        keys = [key for key in self._borrowed if key[0] == worker]
        for key in keys:
            staged = self._chunks.get(key, {})
            for index in self._borrowed.pop(key) & staged.keys():
                borrowed = staged[index]
                staged[index] = Packed(borrowed.positions, borrowed.values.clone())

    def take(self, terms: Sequence[Term]) -> list[StagedTerm]:
        """Remove all these terms, and return those with a nonzero coefficient, in order."""
        taken = []
        for key, coefficient, lam in terms:
            if coefficient != 0.0:
                chunks = self._chunks.get(key, {})
                rows = self._rows.get(key, {})
                taken.append(StagedTerm(key=key, coefficient=coefficient, lam=lam, chunks=chunks, rows=rows))
        for key, _, _ in terms:
            self.drop(key)
        return taken

    def drop(self, key: Key) -> None:
        """Forget whatever is staged of a contribution."""
        self._chunks.pop(key, None)
        self._rows.pop(key, None)
        self._borrowed.pop(key, None)


def _are_valid_positions(chunk: Chunk, positions: tuple[int, ...]) -> bool:
    """Return whether a push may hold just these slices: existing ones in ascending order, and all buffers or none."""
    if not positions:
        return True
    if any(first >= second for first, second in pairwise(positions)):
        return False
    if positions[0] < 0 or positions[-1] >= len(chunk.slices):
        return False
    return chunk.kind != "buffer" or len(positions) == len(chunk.slices)
