"""A shard: the values of its pieces, the user's optimizers over them, and the contributions staged for updates."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from paceline.state import sums
from paceline.state.copy_on_write import Memory
from paceline.state.edits import Edits
from paceline.state.layout import Kind, Layout, Piece
from paceline.state.saved import Saved, Saving
from paceline.state.spec import EVERY, ModelSpec
from paceline.state.staged import Decode, Key, Staged, Taken, Term, as_they_are
from paceline.state.summing import Combine, Sum, Summing
from paceline.state.sums import Packed
from paceline.state.table import Table
from paceline.state.tensor_reader import TensorReader
from paceline.state.tensors import Bytes, dtype_of, from_bytes, same_bytes
from paceline.state.unit import Unit

EVICT_EVERY = 100
"""Versions between two looks for rows to forget."""


class ShardStore:
    """The values of shard `shard`, zero until set. Each part has updates of its own, of which `versions` has the last.
    Every piece given must be one of the shard's.

    `updates=False`: others update the values, and no optimizer is built. `decode` makes gradients from coded payloads,
    and `combine` one gradient from those of an update. `archive` has the initial buffers and the frozen parameters;
    those stay on disk until a script edits them.

    Raises OptimizerError when the user's optimizer cannot be built here.
    """

    def __init__(
        self,
        spec: ModelSpec,
        layout: Layout,
        shard: int,
        make: Callable[[Piece], torch.Tensor] | None = None,
        updates: bool = True,
        decode: Decode = as_they_are,
        combine: Combine = sums.combine,
        archive: TensorReader | None = None,
    ) -> None:
        self.versions = [0 for _ in spec.optimizers]
        self._spec = spec
        self._updates = updates
        self.pieces = layout.of_shard(shard)
        self._archive = archive
        self.archived = {piece.index for piece in self.pieces if archive is not None and piece.kind != "param"}
        self._initial_revisions = dict.fromkeys(self.archived, 0)
        self.memory = Memory([piece for piece in self.pieces if piece.index not in self.archived], make)
        for piece in self.pieces:
            if piece.kind == "buffer":
                self.load_archived(piece)
        self.units = self._make_units(spec) if updates else []
        self.edits = Edits(self.memory, self.units)
        self.staged = Staged(decode)
        self.tables = [Table(table, shard, layout.shards) for table in spec.tables]
        self._summing = Summing(self.memory, self.tables, combine)
        self._sums: dict[int, Sum] = {}

    def _make_units(self, spec: ModelSpec) -> list[Unit]:
        """One optimizer a piece, or one for all of a part where it cannot be split; none where nothing is trained."""
        groups: list[list[Piece]] = []
        for part, optimizer in enumerate(spec.optimizers):
            params = self._kind("param", part)
            groups += [[piece] for piece in params] if optimizer.elementwise else [params] if params else []
        return [Unit(spec, pieces, self.memory) for pieces in groups]

    # Values -----------------------------------------------------------------------------------------------------------

    def set_values(self, piece: Piece, payload: Bytes) -> None:
        """Take a piece's initial values from its bytes. Raises FrameError when they are too few or too many."""
        values = from_bytes(payload, dtype_of(piece.dtype), (piece.numel,))
        with torch.no_grad():
            self.memory.writable(piece.index).copy_(values)
        self._initial_revisions[piece.index] = self.memory.revisions[piece.index]

    def is_initial(self, piece: Piece) -> bool:
        """Return whether a piece still has the values that were uploaded or archived at the start."""
        if piece.kind == "param" and self.versions[piece.part]:
            return False
        return self._initial_revisions.get(piece.index) == self.memory.revisions[piece.index]

    def load_archived(self, piece: Piece) -> None:
        """Bring a piece into memory if it is only in the archive."""
        if piece.index not in self.memory.flats:
            self.memory.add(piece, self._read_archived(piece))

    def _read_archived(self, piece: Piece) -> torch.Tensor:
        assert self._archive is not None
        return torch.cat([self._archive.values(*span) for span in piece.ranges(self._spec)])

    def payload(self, piece: Piece) -> list[memoryview]:
        """Return the bytes to send for a piece, from memory or from the archive."""
        if self._archive is None or piece.index in self.memory.flats:
            return [self.values(piece)]
        return [self._archive.view(*span) for span in piece.ranges(self._spec)]

    def values(self, piece: Piece) -> memoryview:
        """The bytes of a piece at this version, without a copy. They do not change while the view, or a part of it, is
        alive: an update meanwhile goes to other memory."""
        return self.memory.show(piece.index)

    def remember(self, worker: int, part: int = 0) -> None:
        """Keep the present parameters of a part as those that `worker` computes its next gradient of it from (delay
        compensation)."""
        self.memory.remember(worker, [piece.index for piece in self._kind("param", part)])

    def forget(self, worker: int) -> None:
        """Keep no parameters for `worker` any more."""
        self.memory.forget(worker)

    # On disk ----------------------------------------------------------------------------------------------------------

    def save(self, newest: int = 0) -> Saving:
        """All that this shard holds as it is now, to be written while updates go on. Of buffers that go with every
        part, those of the part `newest` hold."""
        saving = Saving(self._spec)
        for piece in self.pieces:
            if piece.index in self.archived and self.is_initial(piece):
                continue
            if piece.part == newest or not self._is_shared(piece):
                values = self.memory.show(piece.index)
                saving.add_values(piece, values if self._updates else memoryview(bytes(values)))
        for unit in self.units:
            reader = unit.show_state()
            for piece in unit.pieces:
                saving.add_state(piece, unit.state(piece), reader)
        for table in self.tables:
            saving.add_rows(table.spec.name, table.copy())
        return saving

    @torch.no_grad()
    def restore(self, saved: Saved, versions: Sequence[int]) -> None:
        """Go on from what was saved, by any number of shards, at these versions. Raises SaveError."""
        self.versions[:] = versions
        for piece in self.pieces:
            ranges, is_archived = piece.ranges(self._spec), piece.index in self.archived
            if is_archived and not any(saved.overrides(*span) for span in ranges):
                continue
            values = torch.cat([saved.values(*span) for span in ranges])
            if not (is_archived and same_bytes(values, self._read_archived(piece))):
                self.load_archived(piece)
                self.memory.writable(piece.index).copy_(values)
        for unit in self.units:
            for piece in unit.pieces:
                states = (saved.state(self._name(piece, s.tensor), s.start, s.stop) for s in piece.slices)
                unit.set_state(piece, {position: state for position, state in enumerate(states) if state})
        for table in self.tables:
            for rows in saved.rows(table.spec.name):
                table.take_in(rows)

    def _is_shared(self, piece: Piece) -> bool:
        """Whether each part has a copy of these buffers."""
        return piece.kind == "buffer" and self._spec.buffers[piece.slices[0].tensor].part == EVERY

    def _name(self, piece: Piece, index: int) -> str:
        return (self._spec.buffers if piece.kind == "buffer" else self._spec.tensors)[index].name

    # Contributions ----------------------------------------------------------------------------------------------------

    def stage(
        self,
        key: Key,
        piece: Piece,
        present: Sequence[int] | None,
        payload: Bytes,
        lent: bool = False,
        coded: bool = False,
    ) -> None:
        """Keep one piece of a contribution: the bytes of the slices at the positions in `present` (None: of all), back
        to back. They are gradients, for a piece of buffers the worker's values. The payload belongs to the store from
        now on and may be overwritten; when it is `lent`, until `own` says that the worker goes on. What is `coded` is
        decoded first.

        Raises FrameError when positions or length do not match the piece.
        """
        self.staged.add(key, piece, present, payload, lent, coded)

    def stage_rows(self, key: Key, table: int, payload: Bytes) -> None:
        """Keep a contribution to a sparse table: n 64-bit ids, then their gradients. Raises FrameError when the length
        does not match."""
        self.staged.add_rows(key, table, self.tables[table].spec, payload)

    def own(self, worker: int) -> None:
        """Copy what is still staged of a worker in memory that is lent: it is about to write there again."""
        self.staged.own(worker)

    def drop(self, key: Key) -> None:
        """Throw away what is staged under `key`."""
        self.staged.drop(key)

    # Updates ----------------------------------------------------------------------------------------------------------

    def reduce(self, terms: Sequence[Term], part: int = 0) -> float:
        """Sum the gradient of the `update` of this part that follows, and return the squared L2 norm of this shard's
        share of it. Raises what `update` does for its terms."""
        total = self._sums[part] = Sum(self.staged.take(terms))
        if total.taken:
            total.pieces = {piece.index: self._summing.piece(piece, total.taken) for piece in self._kind("param", part)}
        total.rows = self._summing.rows(part, total.taken)
        return total.squared_norm()

    def update(
        self,
        terms: Sequence[Term],
        version: int,
        groups: Sequence[Mapping[str, Any]],
        lr_scale: float = 1.0,
        grad_scale: float = 1.0,
        clip_value: float | None = None,
        table_lrs: Sequence[float] = (),
        part: int = 0,
    ) -> Iterator[tuple[Piece, ...]]:
        """Make the sum of `coefficient * gradient` over `terms`, each a (key, coefficient, lam), in the order given, an
        optimizer step, which gives `version` of a part. What is staged under these keys is used up. Terms of
        coefficient 0 are left out; where `lam` is not 0 the gradient is first compensated for its delay. The sum is
        multiplied by `grad_scale` and clamped to ±`clip_value`; the step has the hyperparameters `groups`, learning
        rates times `lr_scale`.

        Parameters to whose gradient nobody contributed are skipped. Floating-point and complex buffers become the
        contributors' average, weighted like gradients; the others come from the contributor of the largest step, the
        first of several.

        Gives out pieces as soon as they are at `version`, in all those that change, and is to be run to its end.
        Raises FrameError when a term is not staged in whole, or lacks the remembered values it is compensated by;
        OptimizerError when the optimizer's step fails, or the number of param groups has changed.
        """
        total = self._sums.pop(part, None) or Sum(self.staged.take(terms))
        self._average_buffers(part, total.taken)
        self._update_tables(part, total, version, table_lrs, lr_scale, grad_scale, clip_value)
        yield tuple(self._kind("buffer", part))
        for unit in self._units_of(part):
            self._step(unit, self._gradients(unit, total), groups, lr_scale, grad_scale, clip_value)
            yield unit.pieces
        self.versions[part] = version

    def _gradients(self, unit: Unit, total: Sum) -> Mapping[int, Sequence[Packed]]:
        """The sums of an optimizer's pieces, by index."""
        if total.pieces or not total.taken:
            return total.pieces
        add_up = self._summing.in_room if len(unit.pieces) == 1 else self._summing.piece
        return {piece.index: add_up(piece, total.taken) for piece in unit.pieces}

    @torch.no_grad()
    def _step(
        self,
        unit: Unit,
        reduced: Mapping[int, Sequence[Packed]],
        groups: Sequence[Mapping[str, Any]],
        lr_scale: float,
        scale: float,
        clip_value: float | None,
    ) -> None:
        gradients = {}
        for piece in unit.pieces:
            dtype = dtype_of(piece.dtype)
            found = reduced.get(piece.index, ())
            gradients[piece.index] = [
                Packed(p.positions, sums.finish(p.values, dtype, scale, clip_value)) for p in found
            ]
        unit.step(gradients, groups, lr_scale)

    @torch.no_grad()
    def _average_buffers(self, part: int, taken: Sequence[Taken]) -> None:
        for piece in self._kind("buffer", part) if taken else []:
            self._average(piece, taken)

    @torch.no_grad()
    def _update_tables(
        self,
        part: int,
        total: Sum,
        version: int,
        lrs: Sequence[float],
        lr_scale: float,
        scale: float,
        clip_value: float | None,
    ) -> None:
        merged = self._summing.rows(part, total.taken) if total.rows is None else total.rows
        for index, (ids, gradients) in merged.items():
            table = self.tables[index]
            gradients = sums.finish(gradients, gradients.dtype, scale, clip_value)
            table.update(ids, gradients, version, lrs[index] if lrs else None, lr_scale)
            if version % EVICT_EVERY == 0:
                table.evict(version)

    def _average(self, piece: Piece, taken: Sequence[Taken]) -> None:
        """Merge the contributors' buffers. A worker whose buffers did not change has sent no values."""
        if not any(term.piece(piece).positions for term in taken):
            return
        flat = self.memory.writable(piece.index)

        def values(term: Taken) -> torch.Tensor:
            return term.piece(piece).values if term.piece(piece).positions else flat.clone()

        if flat.is_floating_point() or flat.is_complex():
            weight = sum(term.coefficient for term in taken)
            flat.copy_(sums.weighted_sum([(term.coefficient / weight, values(term)) for term in taken]))
        else:
            flat.copy_(values(max(taken, key=lambda term: term.key[-1])))

    def _kind(self, kind: Kind, part: int) -> list[Piece]:
        return [piece for piece in self.pieces if piece.kind == kind and piece.part == part]

    def _units_of(self, part: int) -> list[Unit]:
        return [unit for unit in self.units if unit.pieces[0].part == part]
