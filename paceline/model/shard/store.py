"""Store one shard's weights, and apply optimizer updates from staged contributions."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, TypeVar

import torch

from paceline.model import weighted_sums
from paceline.model.layout import Chunk, Kind, Layout
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.serialization.tensor_reader import TensorReader
from paceline.model.shard.copy_on_write import ShardMemory
from paceline.model.shard.gradient_average import Combine, GradientReducer, PendingUpdate
from paceline.model.shard.optimizer_unit import OptimizerUnit
from paceline.model.shard.pending_edits import PendingEdits
from paceline.model.shard.staged_gradients import Decode, Key, StagedGradients, StagedTerm, Term, decode_raw
from paceline.model.sparse.table_shard import TableShard
from paceline.model.spec import ALL_OPTIMIZERS, ModelSpec
from paceline.model.tensor_bytes import Bytes, dtype_of, from_bytes, same_bytes
from paceline.model.weighted_sums import Packed

EVICT_EVERY = 100
"""The number of versions between evictions of sparse rows."""

MIN_THREADED_BYTES = 4_000_000
"""Handing a smaller shard's chunks to other threads would take longer than updating them."""

Result = TypeVar("Result")


class ShardStore:
    """One shard's weights (zero until set) and optimizers. `versions` has each optimizer group's latest update.

    With `updates=False`, workers update the weights and no optimizer is built. `decode` decompresses payloads, and
    `combine` merges an update's gradients. `archive` has the initial buffers and the frozen parameters, which stay on
    disk until a script edits them. Raises OptimizerError if the user's optimizer cannot be built.

    Up to `threads` chunks are updated at once. Each is computed by one thread, so their number changes no result.
    """

    def __init__(
        self,
        spec: ModelSpec,
        layout: Layout,
        shard: int,
        make: Callable[[Chunk], torch.Tensor] | None = None,
        updates: bool = True,
        decode: Decode = decode_raw,
        combine: Combine = weighted_sums.combine,
        archive: TensorReader | None = None,
        threads: int = 1,
    ) -> None:
        self.versions = [0 for _ in spec.optimizers]
        self._spec = spec
        self._updates = updates
        self.chunks = layout.of_shard(shard)
        self._archive = archive
        self.archived = {chunk.index for chunk in self.chunks if archive is not None and chunk.kind != "param"}
        self._initial_revisions = dict.fromkeys(self.archived, 0)
        self.memory = ShardMemory([chunk for chunk in self.chunks if chunk.index not in self.archived], make)
        for chunk in self.chunks:
            if chunk.kind == "buffer":
                self.load_archived(chunk)
        self.units = self._make_units(spec) if updates else []
        self.edits = PendingEdits(self.memory, self.units)
        self.staged = StagedGradients(decode)
        self.tables = [TableShard(table, shard, layout.shards) for table in spec.tables]
        self._reducer = GradientReducer(self.memory, self.tables, combine)
        self._pending: dict[int, PendingUpdate] = {}
        is_large = sum(chunk.nbytes for chunk in self.chunks if chunk.kind == "param") >= MIN_THREADED_BYTES
        self.threads = max(1, min(threads, len(self.units))) if is_large else 1
        self._pool = ThreadPoolExecutor(self.threads, "paceline-update")

    def _map(self, function: Callable[[Any], Result], items: Sequence[Any]) -> list[Result]:
        """Return the results in order, once all calls have finished."""
        if self.threads == 1 or len(items) == 1:
            return list(map(function, items))
        calls = [self._pool.submit(function, item) for item in items]
        wait(calls)
        return [call.result() for call in calls]

    def _make_units(self, spec: ModelSpec) -> list[OptimizerUnit]:
        groups: list[list[Chunk]] = []
        for optimizer_index, optimizer in enumerate(spec.optimizers):
            params = self._chunks_of("param", optimizer_index)
            groups += [[chunk] for chunk in params] if optimizer.elementwise else [params] if params else []
        return [OptimizerUnit(spec, chunks, self.memory) for chunks in groups]

    # Values -----------------------------------------------------------------------------------------------------------

    def set_values(self, chunk: Chunk, payload: Bytes) -> None:
        """Set a chunk's initial values. Raises FrameError if the payload has the wrong size."""
        values = from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,))
        with torch.no_grad():
            self.memory.writable(chunk.index).copy_(values)
        self._initial_revisions[chunk.index] = self.memory.revisions[chunk.index]

    def is_initial(self, chunk: Chunk) -> bool:
        """Return whether a chunk still has the values that were uploaded or archived at the start."""
        if chunk.kind == "param" and self.versions[chunk.optimizer_index]:
            return False
        return self._initial_revisions.get(chunk.index) == self.memory.revisions[chunk.index]

    def load_archived(self, chunk: Chunk) -> None:
        """Bring a chunk into memory if it is only in the archive."""
        if chunk.index not in self.memory.flats:
            self.memory.add(chunk, self._read_archived(chunk))

    def _read_archived(self, chunk: Chunk) -> torch.Tensor:
        assert self._archive is not None
        return torch.cat([self._archive.values(*span) for span in chunk.ranges(self._spec)])

    def payload(self, chunk: Chunk) -> list[memoryview]:
        """Return the bytes to send for a chunk, from memory or from the archive."""
        if self._archive is None or chunk.index in self.memory.flats:
            return [self.values(chunk)]
        return [self._archive.view(*span) for span in chunk.ranges(self._spec)]

    def values(self, chunk: Chunk) -> memoryview:
        """Return a copy-on-write snapshot of a chunk's bytes."""
        return self.memory.snapshot(chunk.index)

    def remember(self, worker: int, optimizer_index: int = 0) -> None:
        """Retain the weights from which `worker` computes its next gradient, for delay compensation."""
        self.memory.remember(worker, [chunk.index for chunk in self._chunks_of("param", optimizer_index)])

    def forget(self, worker: int) -> None:
        """Release the weights that were retained for `worker`."""
        self.memory.forget(worker)

    # On disk ----------------------------------------------------------------------------------------------------------

    def save(self, newest: int = 0) -> ModelWriter:
        """Snapshot the shard, to be written while training continues. Shared buffers come from group `newest`."""
        writer = ModelWriter(self._spec)
        for chunk in self.chunks:
            if chunk.index in self.archived and self.is_initial(chunk):
                continue
            if chunk.optimizer_index == newest or not self._is_shared(chunk):
                values = self.memory.snapshot(chunk.index)
                writer.add_values(chunk, values if self._updates else memoryview(bytes(values)))
        for unit in self.units:
            pin = unit.pin_state()
            for chunk in unit.chunks:
                writer.add_state(chunk, unit.state(chunk), pin)
        for table in self.tables:
            writer.add_rows(table.spec.name, table.state_dict())
        return writer

    @torch.no_grad()
    def restore(self, saved: SavedModel, versions: Sequence[int]) -> None:
        """Load a checkpoint that any number of shards wrote. Raises SaveError."""
        self.versions[:] = versions
        for chunk in self.chunks:
            ranges, is_archived = chunk.ranges(self._spec), chunk.index in self.archived
            if is_archived and not any(saved.overrides(*span) for span in ranges):
                continue
            values = torch.cat([saved.values(*span) for span in ranges])
            if not (is_archived and same_bytes(values, self._read_archived(chunk))):
                self.load_archived(chunk)
                self.memory.writable(chunk.index).copy_(values)
        for unit in self.units:
            for chunk in unit.chunks:
                states = (saved.state(*span) for span in chunk.ranges(self._spec))
                unit.set_state(chunk, {position: state for position, state in enumerate(states) if state})
        for table in self.tables:
            for rows in saved.rows(table.spec.name):
                table.load_state_dict(rows)

    def _is_shared(self, chunk: Chunk) -> bool:
        """Whether each optimizer group has a copy of these buffers."""
        return chunk.kind == "buffer" and self._spec.buffers[chunk.slices[0].tensor].optimizer_index == ALL_OPTIMIZERS

    # Contributions ----------------------------------------------------------------------------------------------------

    def stage(
        self,
        key: Key,
        chunk: Chunk,
        present: Sequence[int] | None,
        payload: Bytes,
        lent: bool = False,
        coded: bool = False,
    ) -> None:
        """Stage the gradients (or buffer values) of a chunk's slices at the positions `present` (None means all).

        The store takes ownership of the payload and may overwrite it. A `lent` payload is used only until
        `copy_borrowed`. A `coded` one is decompressed. Raises FrameError if it does not match the chunk.
        """
        self.staged.add(key, chunk, present, payload, lent, coded)

    def stage_rows(self, key: Key, table: int, payload: Bytes) -> None:
        """Stage a table's gradients: n 64-bit ids, then n rows. Raises FrameError for a wrong size."""
        self.staged.add_rows(key, table, self.tables[table].spec, payload)

    def copy_borrowed(self, worker: int) -> None:
        """Copy staged gradients out of a worker's shared memory before the worker overwrites it."""
        self.staged.copy_borrowed(worker)

    def drop(self, key: Key) -> None:
        """Discard a staged contribution."""
        self.staged.drop(key)

    # Updates ----------------------------------------------------------------------------------------------------------

    def reduce(self, terms: Sequence[Term], optimizer_index: int = 0) -> float:
        """Reduce the gradient ahead of `update`, and return its squared L2 norm on this shard. Raises FrameError."""
        total = self._pending[optimizer_index] = PendingUpdate(self.staged.take(terms))
        if total.terms:
            chunks = self._chunks_of("param", optimizer_index)
            reduced = self._map(lambda chunk: self._reducer.chunk(chunk, total.terms), chunks)
            total.chunks = {chunk.index: each for chunk, each in zip(chunks, reduced, strict=True)}
        total.rows = self._reducer.rows(optimizer_index, total.terms)
        return total.squared_norm(self._map)

    def update(
        self,
        terms: Sequence[Term],
        version: int,
        groups: Sequence[Mapping[str, Any]],
        lr_scale: float = 1.0,
        grad_scale: float = 1.0,
        clip_value: float | None = None,
        table_lrs: Sequence[float] = (),
        optimizer_index: int = 0,
    ) -> Iterator[tuple[Chunk, ...]]:
        """Step one optimizer to `version`, yielding each updated chunk. The caller must exhaust the iterator.

        The gradient is the weighted sum of `terms` in order, times `grad_scale`, clamped to ±`clip_value`. The terms
        are consumed. `groups` has the hyperparameters, whose learning rates are multiplied by `lr_scale`.

        Parameters without any gradient are skipped. Floating-point and complex buffers get the weighted average. Other
        buffers come from the first contributor with the largest step.

        Raises FrameError if a term's data is missing, and OptimizerError if the step fails.
        """
        total = self._pending.pop(optimizer_index, None) or PendingUpdate(self.staged.take(terms))
        for chunk in self._chunks_of("buffer", optimizer_index):
            self._average_buffers(chunk, total.terms)
        self._update_tables(optimizer_index, total, version, table_lrs, lr_scale, grad_scale, clip_value)
        yield tuple(self._chunks_of("buffer", optimizer_index))

        def step(unit: OptimizerUnit) -> tuple[Chunk, ...]:
            self._step(unit, self._gradients(unit, total), groups, lr_scale, grad_scale, clip_value)
            return unit.chunks

        units = [unit for unit in self.units if unit.chunks[0].optimizer_index == optimizer_index]
        for start in range(0, len(units), self.threads):  # No thread is at work while the caller uses the store.
            yield tuple(itertools.chain(*self._map(step, units[start : start + self.threads])))
        self.versions[optimizer_index] = version

    def _gradients(self, unit: OptimizerUnit, total: PendingUpdate) -> Mapping[int, Sequence[Packed]]:
        """Return the reduced gradients of a unit, by chunk index."""
        if total.chunks or not total.terms:
            return total.chunks
        add_up = self._reducer.in_scratch if len(unit.chunks) == 1 else self._reducer.chunk
        return {chunk.index: add_up(chunk, total.terms) for chunk in unit.chunks}

    @torch.no_grad()
    def _step(
        self,
        unit: OptimizerUnit,
        reduced: Mapping[int, Sequence[Packed]],
        groups: Sequence[Mapping[str, Any]],
        lr_scale: float,
        scale: float,
        clip_value: float | None,
    ) -> None:
        gradients = {}
        for chunk in unit.chunks:
            dtype = dtype_of(chunk.dtype)
            found = reduced.get(chunk.index, ())
            gradients[chunk.index] = [
                Packed(p.positions, weighted_sums.scale_and_clip(p.values, dtype, scale, clip_value)) for p in found
            ]
        unit.step(gradients, groups, lr_scale)

    @torch.no_grad()
    def _update_tables(
        self,
        optimizer_index: int,
        total: PendingUpdate,
        version: int,
        lrs: Sequence[float],
        lr_scale: float,
        scale: float,
        clip_value: float | None,
    ) -> None:
        merged = self._reducer.rows(optimizer_index, total.terms) if total.rows is None else total.rows
        for index, (ids, gradients) in merged.items():
            table = self.tables[index]
            gradients = weighted_sums.scale_and_clip(gradients, gradients.dtype, scale, clip_value)
            table.update(ids, gradients, version, lrs[index] if lrs else None, lr_scale)
            if version % EVICT_EVERY == 0:
                table.evict(version)

    @torch.no_grad()
    def _average_buffers(self, chunk: Chunk, terms: Sequence[StagedTerm]) -> None:
        """Merge the contributors' buffers. A worker whose buffers did not change has sent no values."""
        if not any(term.chunk(chunk).positions for term in terms):
            return
        flat = self.memory.writable(chunk.index)

        def values(term: StagedTerm) -> torch.Tensor:
            return term.chunk(chunk).values if term.chunk(chunk).positions else flat.clone()

        if flat.is_floating_point() or flat.is_complex():
            weight = sum(term.coefficient for term in terms)
            flat.copy_(weighted_sums.buffer_mean([(term.coefficient / weight, values(term)) for term in terms]))
        else:
            flat.copy_(values(max(terms, key=lambda term: term.key[-1])))

    def _chunks_of(self, kind: Kind, optimizer_index: int) -> list[Chunk]:
        return [chunk for chunk in self.chunks if chunk.kind == kind and chunk.optimizer_index == optimizer_index]
