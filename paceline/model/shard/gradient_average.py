"""Add up the workers' gradients on a parameter server, to get the averaged gradient of an update.

Each *term* of the sum is one worker's gradient with a coefficient, which the coordinator has chosen. `ShardStore` asks
for the sum of one *chunk* at a time, just before it steps that chunk. A chunk is a flat tensor that joins *slices* of
some parameters. A worker omits the slices that have no gradient, so values come as `Packed`, with their positions.

To clip by norm, `ShardStore` instead sums all chunks in advance, and keeps them in a `PendingUpdate`.
"""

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
    """An update's terms, and the sums that were computed in advance, if any."""

    terms: Sequence[StagedTerm]
    chunks: dict[int, list[Packed]] = field(default_factory=dict)
    """The summed gradients, by chunk index."""
    rows: dict[int, Rows] | None = None
    """The summed gradients of each sparse embedding table."""

    def squared_norm(self, map_: Callable[..., Iterable[float]] = map) -> float:
        """Return the squared L2 norm of all the sums. `map_` may spread the work over threads."""
        tensors = []
        for sums in self.chunks.values():
            tensors += [packed.values for packed in sums]
        if self.rows is not None:
            tensors += [gradients.view(-1) for _, gradients in self.rows.values()]
        return sum(map_(weighted_sums.squared_norm, tensors), 0.0)


class GradientReducer:
    """Sums terms in order with `combine`. Several threads may call it at once, for different chunks."""

    def __init__(self, memory: ShardMemory, tables: Sequence[TableShard], combine: Combine) -> None:
        self._memory = memory
        self._tables = tables
        self._combine = combine
        self._scratch: dict[tuple[int, torch.dtype], torch.Tensor] = {}
        """A reusable buffer for each thread and dtype."""

    def chunk(self, chunk: Chunk, staged: Sequence[StagedTerm], scratch: torch.Tensor | None = None) -> list[Packed]:
        """Sum one chunk into `scratch` or new memory. Raises FrameError if a term's data is missing."""
        terms = []
        for term in staged:
            gradient = term.chunk(chunk)
            if term.lam:
                gradient = self._compensate(chunk, term.worker, gradient, term.lam)
            terms.append((term.coefficient, gradient))
        return self._combine(chunk, terms, scratch)

    def in_scratch(self, chunk: Chunk, staged: Sequence[StagedTerm]) -> list[Packed]:
        """Sum one chunk into a reused buffer, which this thread's next call overwrites."""
        dtype = weighted_sums.sum_dtype(dtype_of(chunk.dtype))
        padded_numel = block_numel(chunk)
        key = (threading.get_ident(), dtype)
        scratch = self._scratch.get(key)
        if scratch is None or scratch.numel() < padded_numel:
            scratch = torch.empty(padded_numel, dtype=dtype, device="cpu")
            self._scratch[key] = scratch
        sums = self.chunk(chunk, staged, scratch)
        is_whole_chunk = len(sums) == 1 and len(sums[0].positions) == len(chunk.slices)
        # A lone term with the coefficient 1 is returned as it is, and not copied into the buffer.
        if is_whole_chunk and sums[0].values.data_ptr() == scratch.data_ptr():
            # The optimizer needs a gradient that is padded like the chunk. Padding it here saves a copy there.
            scratch[chunk.numel : padded_numel] = 0
            return [Packed(sums[0].positions, scratch[:padded_numel])]
        return sums

    def rows(self, optimizer_index: int, staged: Sequence[StagedTerm]) -> dict[int, Rows]:
        """Return the summed row gradients of each sparse table that belongs to this optimizer."""
        return {
            index: _sum_rows(table, index, staged)
            for index, table in enumerate(self._tables)
            if table.spec.optimizer_index == optimizer_index
        }

    def _compensate(self, chunk: Chunk, worker: int, gradient: Packed, lam: float) -> Packed:
        """Correct a stale gradient for how the weights have moved since its worker read them (delay compensation)."""
        now = self._memory.flats[chunk.index]
        read = self._memory.read_by(worker, chunk.index)
        if read is None:
            raise FrameError(f"delay compensation needs the weights that worker {worker} read, but none are remembered")
        is_fresh = read is now  # Any write since would have moved the chunk to a copy.
        if is_fresh or not gradient.positions:
            return gradient
        if len(gradient.positions) < len(chunk.slices):
            now = _select_slices(chunk, now, gradient.positions)
            read = _select_slices(chunk, read, gradient.positions)
        return Packed(gradient.positions, weighted_sums.compensate(gradient.values, now, read, lam))


def _select_slices(chunk: Chunk, values: torch.Tensor, positions: Sequence[int]) -> torch.Tensor:
    slices = split(chunk, values)
    return torch.cat([slices[position] for position in positions])


def _sum_rows(table: TableShard, index: int, staged: Sequence[StagedTerm]) -> Rows:
    terms = []
    for term in staged:
        if index in term.rows:
            ids, gradients = term.rows[index]
            terms.append((term.coefficient, ids, gradients))
    if not terms:
        return np.empty(0, np.int64), torch.empty((0, table.spec.dim), dtype=table.dtype, device="cpu")
    return merge(terms)
