"""Store a parameter server's shard of the weights, and update it with the gradients that workers have pushed.

A shard consists of *chunks*, flat tensors that each join *slices* of some parameters or buffers, and of its rows of any
sparse embedding *tables*. `run/server/shard_driver.py` owns the `ShardStore`, and calls it in each step:

1. `stage` and `stage_rows` hold each worker's gradient, its *contribution*, as the parts arrive.
2. `reduce` is called only to clip by norm. It averages the contributions, and returns this shard's share of the norm.
3. `update` averages them unless `reduce` has, and steps the optimizer. It yields the chunks as they are done, so that
   the server can send them while it updates the rest. `payload` gives their bytes.

The coordinator chooses the contributions and their coefficients, the *terms* of an update, equally for all shards.
An *edit* is a script's change to the weights or optimizer state outside `optimizer.step()`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any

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


@dataclass(frozen=True, slots=True)
class StepSettings:
    """The arguments of `ShardStore.update` that apply to every parameter and table."""

    groups: Sequence[Mapping[str, Any]]
    table_lrs: Sequence[float]
    lr_scale: float
    grad_scale: float
    clip_value: float | None


class ShardStore:
    """One shard's weights, which are zero until they are set, and its copies of the user's optimizers.

    Args:
        spec: The description of the model and its optimizers.
        layout: The chunks of all shards.
        shard: This shard's index.
        make: Allocates a chunk's memory, such as memory that workers share. The default is private memory.
        updates: False if workers update the weights themselves, in shared memory. No optimizer is built then.
        decode: Decompresses a gradient.
        combine: Merges the gradients of an update.
        archive: A file with the initial buffers and the frozen parameters. The latter stay on disk until an edit.
        threads: How many chunks to update at once. Each is computed by one thread, so the number changes no result.

    Raises:
        OptimizerError: The user's optimizer cannot be built.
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
        """The number of updates of each optimizer. Others keep a reference to this list."""
        self._spec = spec
        self._updates = updates
        self.chunks = layout.of_shard(shard)

        self._archive = archive
        self.archived = {chunk.index for chunk in self.chunks if archive is not None and chunk.kind != "param"}
        """The chunks whose initial values are in the archive, so that no worker uploads them."""
        self._initial_revisions = dict.fromkeys(self.archived, 0)
        """Each chunk's count of writes, `memory.revisions`, when it had its initial values."""
        self.memory = ShardMemory([chunk for chunk in self.chunks if chunk.index not in self.archived], make)
        for chunk in self.chunks:
            if chunk.kind == "buffer":  # Any update may change a buffer.
                self.load_archived(chunk)

        self.units = self._make_units(spec) if updates else []
        """The optimizer instances, each over some of the chunks."""
        self.edits = PendingEdits(self.memory, self.units)
        """The edits that workers have sent. The owner calls it directly."""
        self.staged = StagedGradients(decode)
        self.tables = [TableShard(table, shard, layout.shards) for table in spec.tables]
        self._reducer = GradientReducer(self.memory, self.tables, combine)
        self._pending: dict[int, PendingUpdate] = {}
        """The results of `reduce` by optimizer, until `update` uses them."""

        trained_bytes = sum(chunk.nbytes for chunk in self.chunks if chunk.kind == "param")
        self.threads = max(1, min(threads, len(self.units))) if trained_bytes >= MIN_THREADED_BYTES else 1
        self._pool = ThreadPoolExecutor(self.threads, "paceline-update")

    def _make_units(self, spec: ModelSpec) -> list[OptimizerUnit]:
        units = []
        for optimizer_index, optimizer in enumerate(spec.optimizers):
            chunks = self._chunks_of("param", optimizer_index)
            if optimizer.elementwise:  # Like SGD or Adam, it treats each element alone, so chunks can step separately.
                units += [OptimizerUnit(spec, [chunk], self.memory) for chunk in chunks]
            elif chunks:
                units.append(OptimizerUnit(spec, chunks, self.memory))
        return units

    def _chunks_of(self, kind: Kind, optimizer_index: int) -> list[Chunk]:
        return [chunk for chunk in self.chunks if chunk.kind == kind and chunk.optimizer_index == optimizer_index]

    def _map[Result](self, function: Callable[[Any], Result], items: Sequence[Any]) -> list[Result]:
        """Call `function` for each item, in the threads if there are several, and return the results in order."""
        if self.threads == 1 or len(items) == 1:
            return list(map(function, items))
        calls = [self._pool.submit(function, item) for item in items]
        wait(calls)  # Even if one call raises, no other may still be running afterwards.
        return [call.result() for call in calls]

    # Values -----------------------------------------------------------------------------------------------------------

    def set_values(self, chunk: Chunk, payload: Bytes) -> None:
        """Set a chunk's initial values. Raises FrameError if the payload has the wrong size."""
        values = from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,))
        with torch.no_grad():
            self.memory.writable(chunk.index).copy_(values)
        self._initial_revisions[chunk.index] = self.memory.revisions[chunk.index]

    def is_initial(self, chunk: Chunk) -> bool:
        """Return whether a chunk still has the values that were uploaded or archived at the start."""
        is_trained = chunk.kind == "param" and self.versions[chunk.optimizer_index] > 0
        if is_trained:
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
        """Return a chunk's bytes, without copying them. Later updates do not change them."""
        return self.memory.snapshot(chunk.index)

    def remember(self, worker: int, optimizer_index: int = 0) -> None:
        """Retain the weights from which `worker` computes its next gradient.

        If other updates come first, delay compensation corrects that gradient by how far the weights have moved.
        """
        self.memory.remember(worker, [chunk.index for chunk in self._chunks_of("param", optimizer_index)])

    def forget(self, worker: int) -> None:
        """Release the weights that were retained for `worker`."""
        self.memory.forget(worker)

    # On disk ----------------------------------------------------------------------------------------------------------

    def save(self, newest: int = 0) -> ModelWriter:
        """Snapshot the shard, to be written while training continues.

        Args:
            newest: The optimizer of the latest update.
        """
        writer = ModelWriter(self._spec)
        for chunk in self.chunks:
            if chunk.index in self.archived and self.is_initial(chunk):  # The checkpoint refers to the archive.
                continue
            if self._is_outdated_copy(chunk, newest):
                continue
            values = self.memory.snapshot(chunk.index)
            if not self._updates:  # Workers write to shared memory directly, so copy-on-write cannot protect it.
                values = memoryview(bytes(values))
            writer.add_values(chunk, values)
        for unit in self.units:
            pin = unit.pin_state()  # While the writer holds it, steps leave the saved state tensors alone.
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
            self._restore_values(saved, chunk)
        for unit in self.units:
            for chunk in unit.chunks:
                states = (saved.state(*span) for span in chunk.ranges(self._spec))
                unit.set_state(chunk, {position: state for position, state in enumerate(states) if state})
        for table in self.tables:
            for rows in saved.rows(table.spec.name):
                table.load_state_dict(rows)

    def _restore_values(self, saved: SavedModel, chunk: Chunk) -> None:
        """Load a chunk's saved values. An archived chunk that still has its initial values is left as it is."""
        ranges = chunk.ranges(self._spec)
        is_archived = chunk.index in self.archived
        if is_archived and not any(saved.overrides(*span) for span in ranges):
            return
        values = torch.cat([saved.values(*span) for span in ranges])
        if is_archived and same_bytes(values, self._read_archived(chunk)):
            return
        self.load_archived(chunk)
        self.memory.writable(chunk.index).copy_(values)

    def _is_outdated_copy(self, chunk: Chunk, newest: int) -> bool:
        """Return whether a chunk holds buffers of which another chunk has newer values.

        A buffer that belongs to `ALL_OPTIMIZERS` has a copy in each optimizer's chunks, so that it travels with every
        step. Only the copy of `newest`, the optimizer of the latest update, is current.
        """
        if chunk.kind != "buffer" or chunk.optimizer_index == newest:
            return False
        return self._spec.buffers[chunk.slices[0].tensor].optimizer_index == ALL_OPTIMIZERS

    # Contributions ----------------------------------------------------------------------------------------------------

    def stage(
        self,
        key: Key,
        chunk: Chunk,
        present: Sequence[int] | None,
        payload: Bytes,
        borrowed: bool = False,
        coded: bool = False,
    ) -> None:
        """Hold one chunk of a contribution: gradients, or the values of buffers.

        Args:
            key: The contribution.
            chunk: The chunk.
            present: The positions of the chunk's slices that the payload holds. None means all.
            payload: Their bytes. The store takes ownership, and may overwrite them.
            borrowed: Whether the payload is in the worker's shared memory, and so is valid only until `copy_borrowed`.
            coded: Whether the payload is compressed.

        Raises:
            FrameError: The payload does not match the chunk.
        """
        self.staged.add(key, chunk, present, payload, borrowed, coded)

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
        pending = PendingUpdate(self.staged.take(terms))
        self._pending[optimizer_index] = pending
        if pending.terms:
            chunks = self._chunks_of("param", optimizer_index)
            reduced = self._map(lambda chunk: self._reducer.chunk(chunk, pending.terms), chunks)
            pending.chunks = {chunk.index: gradient for chunk, gradient in zip(chunks, reduced, strict=True)}
        pending.rows = self._reducer.rows(optimizer_index, pending.terms)
        return pending.squared_norm(self._map)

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
        """Take one optimizer step, and yield the chunks as they are done. The caller must exhaust the iterator.

        Parameters without any gradient are skipped. Floating-point and complex buffers get the weighted average. Other
        buffers come from the first contributor with the largest step.

        Args:
            terms: The staged contributions and their coefficients. They are added in this order, and consumed. After
                `reduce`, its terms are used instead.
            version: The optimizer's number of updates after this one.
            groups: The hyperparameters of each param group.
            lr_scale: A factor for all learning rates.
            grad_scale: A factor for the summed gradient, which clips it by norm.
            clip_value: The scaled gradient is then clamped to plus or minus this value.
            table_lrs: The learning rate of each table, if they are given.
            optimizer_index: The optimizer to step.

        Raises:
            FrameError: A term's data is missing.
            OptimizerError: The step has failed.
        """
        settings = StepSettings(
            groups=groups, table_lrs=table_lrs, lr_scale=lr_scale, grad_scale=grad_scale, clip_value=clip_value
        )
        pending = self._pending.pop(optimizer_index, None)
        if pending is None:
            pending = PendingUpdate(self.staged.take(terms))

        buffers = self._chunks_of("buffer", optimizer_index)
        for chunk in buffers:
            self._average_buffers(chunk, pending.terms)
        self._update_tables(optimizer_index, version, pending, settings)
        yield tuple(buffers)  # Even without buffers: the caller relies on this yield to know that the terms are taken.

        # Each chunk is summed, stepped and sent while it is in the CPU's cache. The units go in batches of one for each
        # thread, so that no thread is at work while the caller uses the store.
        units = [unit for unit in self.units if unit.chunks[0].optimizer_index == optimizer_index]
        for start in range(0, len(units), self.threads):
            batch = units[start : start + self.threads]
            self._map(lambda unit: self._step(unit, pending, settings), batch)
            yield tuple(chunk for unit in batch for chunk in unit.chunks)
        self.versions[optimizer_index] = version

    def _step(self, unit: OptimizerUnit, pending: PendingUpdate, settings: StepSettings) -> None:
        """Scale and clamp a unit's summed gradients, and step its optimizer."""
        reduced = self._gradients(unit, pending)
        gradients: dict[int, list[Packed]] = {}
        with torch.no_grad():
            for chunk in unit.chunks:
                dtype = dtype_of(chunk.dtype)
                gradients[chunk.index] = []
                for packed in reduced.get(chunk.index, ()):
                    values = weighted_sums.scale_and_clip(
                        packed.values, dtype, settings.grad_scale, settings.clip_value
                    )
                    gradients[chunk.index].append(Packed(packed.positions, values))
            unit.step(gradients, settings.groups, settings.lr_scale)

    def _gradients(self, unit: OptimizerUnit, pending: PendingUpdate) -> Mapping[int, Sequence[Packed]]:
        """Return a unit's summed gradients by chunk index. A `Packed` has the values of some of a chunk's slices."""
        if pending.chunks or not pending.terms:  # `reduce` has summed them, or there are none.
            return pending.chunks
        # A thread's scratch memory holds one chunk, so a unit with several needs new memory.
        add_up = self._reducer.in_scratch if len(unit.chunks) == 1 else self._reducer.chunk
        return {chunk.index: add_up(chunk, pending.terms) for chunk in unit.chunks}

    @torch.no_grad()
    def _update_tables(
        self, optimizer_index: int, version: int, pending: PendingUpdate, settings: StepSettings
    ) -> None:
        rows = pending.rows
        if rows is None:
            rows = self._reducer.rows(optimizer_index, pending.terms)
        for index, (ids, summed) in rows.items():
            table = self.tables[index]
            gradients = weighted_sums.scale_and_clip(summed, summed.dtype, settings.grad_scale, settings.clip_value)
            lr = settings.table_lrs[index] if settings.table_lrs else None
            table.update(ids, gradients, version, lr, settings.lr_scale)
            if version % EVICT_EVERY == 0:
                table.evict(version)

    @torch.no_grad()
    def _average_buffers(self, chunk: Chunk, terms: Sequence[StagedTerm]) -> None:
        """Merge the contributors' buffers. A worker whose buffers did not change has sent no values."""
        if not any(term.chunk(chunk).positions for term in terms):
            return
        flat = self.memory.writable(chunk.index)

        def values_of(term: StagedTerm) -> torch.Tensor:
            sent = term.chunk(chunk)
            return sent.values if sent.positions else flat.clone()

        if flat.is_floating_point() or flat.is_complex():
            total = sum(term.coefficient for term in terms)
            weighted = [(term.coefficient / total, values_of(term)) for term in terms]
            flat.copy_(weighted_sums.buffer_mean(weighted))
        else:  # Counters, such as `num_batches_tracked`, are never averaged.
            furthest = max(terms, key=lambda term: term.step)
            flat.copy_(values_of(furthest))
