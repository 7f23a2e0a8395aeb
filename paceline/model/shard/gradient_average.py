"""Reduce a shard's staged contributions to the averaged gradient of an update."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch

from paceline.errors import FrameError
from paceline.model import weighted_sums
from paceline.model.layout import Chunk
from paceline.model.shard.copy_on_write import ShardMemory, block_numel, split
from paceline.model.shard.staged_gradients import Rows, StagedTerm
from paceline.model.sparse.table_shard import TableShard, merge
from paceline.model.tensor_bytes import dtype_of
from paceline.model.weighted_sums import Packed

Combine = Callable[[Chunk, Sequence[tuple[float, Packed]], torch.Tensor | None], list[Packed]]
"""Merges the weighted contributions to a chunk, like `weighted_sums.combine`."""


@dataclass(slots=True)
class PendingUpdate:
    """An update's terms, and any gradients that were reduced in advance, by chunk and by table."""

    terms: Sequence[StagedTerm]
    chunks: dict[int, list[Packed]] = field(default_factory=dict)
    rows: dict[int, Rows] | None = None

    def squared_norm(self, map_: Callable[..., Iterable[float]] = map) -> float:
        everything = [packed.values for found in self.chunks.values() for packed in found]
        everything += [gradients.view(-1) for _, gradients in (self.rows or {}).values()]
        return sum(map_(weighted_sums.squared_norm, everything), 0.0)


class GradientReducer:
    """Reduces terms in order with `combine`, after delay compensation of those with a nonzero `lam`."""

    def __init__(self, memory: ShardMemory, tables: Sequence[TableShard], combine: Combine) -> None:
        self._memory = memory
        self._tables = tables
        self._combine = combine
        self._scratch: dict[tuple[int, torch.dtype], torch.Tensor] = {}

    def chunk(self, chunk: Chunk, staged: Sequence[StagedTerm], scratch: torch.Tensor | None = None) -> list[Packed]:
        """Reduce one chunk into `scratch` or new memory. Raises FrameError if a term's data is missing."""
        terms = []
        for term in staged:
            gradient = term.chunk(chunk)
            if term.lam:
                gradient = self._compensate(chunk, term.key[0], gradient, term.lam)
            terms.append((term.coefficient, gradient))
        return self._combine(chunk, terms, scratch)

    def in_scratch(self, chunk: Chunk, staged: Sequence[StagedTerm]) -> list[Packed]:
        """Reduce one chunk into a reused, zero-padded buffer, which this thread's next call overwrites."""
        dtype, numel = weighted_sums.sum_dtype(dtype_of(chunk.dtype)), block_numel(chunk)
        scratch = self._scratch.get(key := (threading.get_ident(), dtype))
        if scratch is None or scratch.numel() < numel:
            scratch = self._scratch[key] = torch.empty(numel, dtype=dtype, device="cpu")
        found = self.chunk(chunk, staged, scratch)
        whole = len(found) == 1 and len(found[0].positions) == len(chunk.slices)
        if whole and found[0].values.data_ptr() == scratch.data_ptr():
            scratch[chunk.numel : numel] = 0
            return [Packed(found[0].positions, scratch[:numel])]
        return found

    def rows(self, optimizer_index: int, staged: Sequence[StagedTerm]) -> dict[int, Rows]:
        """Return the merged row gradients of each table of one optimizer group."""
        return {
            index: _merge_rows(table, [(term.coefficient, *term.rows[index]) for term in staged if index in term.rows])
            for index, table in enumerate(self._tables)
            if table.spec.optimizer_index == optimizer_index
        }

    def _compensate(self, chunk: Chunk, worker: int, gradient: Packed, lam: float) -> Packed:
        now, read = self._memory.flats[chunk.index], self._memory.read_by(worker, chunk.index)
        if read is None:
            raise FrameError(f"delay compensation needs the weights that worker {worker} read, but none are remembered")
        if read is now or not gradient.positions:
            return gradient
        if len(gradient.positions) < len(chunk.slices):
            now, read = (torch.cat([split(chunk, v)[i] for i in gradient.positions]) for v in (now, read))
        return Packed(gradient.positions, weighted_sums.compensate(gradient.values, now, read, lam))


def _merge_rows(table: TableShard, terms: Sequence[tuple[float, np.ndarray, torch.Tensor]]) -> Rows:
    if terms:
        return merge(terms)
    return np.empty(0, np.int64), torch.empty((0, table.spec.dim), dtype=table.dtype, device="cpu")
