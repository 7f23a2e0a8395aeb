"""New values as what has changed since the last ones: all workers hold one copy of a shard's parameters, alike to the
last bit."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.codecs.feedback import Kept
from paceline.exchange.servers.coded import Coded
from paceline.state.edits import Edit, merged
from paceline.state.layout import Piece
from paceline.state.saved import Saved, Saving
from paceline.state.spec import TensorSpec
from paceline.state.tensors import Bytes, as_bytes, dtype_of, from_bytes


@dataclass(frozen=True, slots=True)
class Copy:
    """What workers hold of a piece of this `version`: copy `number`, which is the one `before` with `difference`."""

    values: Tensor
    version: int
    number: int
    before: int = -1
    difference: bytes = b""


class Differences:
    """A shard's side; `exact` has the values by piece, at these `versions` by part. What coding leaves out of a
    difference is in the next one, since that is taken from the copy."""

    def __init__(self, coded: Coded, exact: Mapping[int, Tensor], versions: Sequence[int]) -> None:
        self._coded = coded
        self._exact = exact
        self._versions = versions
        self._copies: dict[int, Copy] = {}
        self._numbers = itertools.count()

    def covers(self, piece: Piece) -> bool:
        """Whether its values go as differences."""
        return any(self._coded.forms(piece))

    def copy(self, piece: Piece) -> Tensor | None:
        """What workers have of a piece at its present version, where that is not the exact values."""
        copy = self._copies.get(piece.index)
        return copy.values if copy is not None and copy.version == self._versions[piece.part] else None

    def adopt(self, edits: Sequence[Edit]) -> None:
        """What a script has set is in the exact values, and is to reach all workers as it is."""
        for piece, new, old in edits:
            if (copy := self._copies.get(piece.index)) is not None:
                values = new if old is None else merged(copy.values, new, old)
                self._copies[piece.index] = Copy(values, copy.version, next(self._numbers))

    def save(self, pieces: Sequence[Piece], saving: Saving) -> None:
        """Add what workers have of these pieces to a cut."""
        for piece in filter(self.covers, pieces):
            saving.add_held(piece, self._publish(piece, self._versions[piece.part]).values)

    def restore(self, pieces: Sequence[Piece], tensors: Sequence[TensorSpec], saved: Saved) -> None:
        """Go on from a cut, whose exact values are there."""
        for piece in filter(self.covers, pieces):
            parts = [saved.held(tensors[part.tensor].name, part.start, part.stop) for part in piece.slices]
            self._copies[piece.index] = Copy(torch.cat(parts), self._versions[piece.part], next(self._numbers))

    def recognise(self, piece: Piece, digest: str, held: dict[int, int]) -> None:
        """Note in a worker's `held` that it has the reference copy of a piece, if its `digest` shows that."""
        copy = self._publish(piece, self._versions[piece.part])
        if _digest(copy.values) == digest:
            held[piece.index] = copy.number

    def towards(self, piece: Piece, version: int, held: dict[int, int]) -> tuple[bool, list[Bytes]]:
        """What a worker is sent that has the copies `held`, and will have this one: whether it is a difference, and the
        bytes."""
        copy = self._publish(piece, version)
        has, held[piece.index] = held.get(piece.index), copy.number
        if has == copy.number:
            return True, []
        return (True, [copy.difference]) if has == copy.before else (False, [as_bytes(copy.values)])

    def _publish(self, piece: Piece, version: int) -> Copy:
        last, exact = self._copies.get(piece.index), self._exact[piece.index]
        if last is not None and last.version == version:
            return last
        if last is None:
            copy = Copy(exact.clone(), version, next(self._numbers))
        else:
            seeds = dict.fromkeys(range(len(piece.slices)), Kept(own=version))
            chunks, _ = self._coded.encode(piece, None, exact - last.values, seeds)
            difference = b"".join(map(as_bytes, chunks))
            values = last.values + self._coded.decode(difference, piece, range(len(piece.slices)))
            copy = Copy(values, version, next(self._numbers), last.number, difference)
        self._copies[piece.index] = copy
        return copy


class Held:
    """A worker's side: its copies, apart from the model, which the script may change."""

    def __init__(self, coded: Coded) -> None:
        self._coded = coded
        self._copies: dict[int, Tensor] = {}

    def covers(self, piece: Piece) -> bool:
        """Whether its values may come as differences."""
        return any(self._coded.forms(piece))

    def take(self, piece: Piece, is_difference: bool, payload: Bytes) -> None:
        """Values have come, in memory that is theirs. Raises FrameError for what cannot be any."""
        if not is_difference:
            self._copies[piece.index] = from_bytes(payload, dtype_of(piece.dtype), (piece.numel,))
        elif payload and piece.index in self._copies:  # else it is for the process whose place this one has taken
            step = self._coded.decode(payload, piece, range(len(piece.slices)))
            self._copies[piece.index] = self._copies[piece.index] + step

    def start_from(self, piece: Piece, values: Sequence[Bytes]) -> str:
        """Take the weights that the model holds as the reference copy of a piece, and return their digest."""
        self.take(piece, False, memoryview(bytearray().join(values)))
        return _digest(self._copies[piece.index])

    def bytes_of(self, piece: Piece) -> memoryview:
        return as_bytes(self._copies[piece.index])


def _digest(values: Tensor) -> str:
    return hashlib.sha256(as_bytes(values)).hexdigest()
