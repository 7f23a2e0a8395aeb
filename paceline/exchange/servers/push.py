"""A worker's gradients on their way: piece by piece while backward still runs, or all at the step."""

from __future__ import annotations

import functools
import math
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from paceline.client.client import Client, ToShard
from paceline.exchange.servers.coded import Coded, Keeps
from paceline.exchange.servers.constants import Constants
from paceline.exchange.servers.sharing import Sharing
from paceline.protocol import messages as m
from paceline.state.layout import Piece
from paceline.state.replica import Replica
from paceline.state.tensors import as_bytes, dtype_of, from_bytes, on_gradient, same_bytes

PATIENCE = 2
"""So many steps in a row in which gradients changed after they had left, and none leaves early there any more."""

Place = tuple[int, int]
"""A part, and the one that had stepped last when its gradients came: a critic's are of use after a step of the
generator, and come to nothing in the generator's own backward pass, after a step of the critic."""

Seen = tuple[tuple[int, int] | None, ...]
"""Which tensors a piece's gradients were, and in which state: (identity, version), None without a gradient."""


@dataclass(slots=True)
class Left:
    """A piece that has left: what its gradients were then, and what the codec keeps once they are used."""

    seen: Seen
    values: Tensor
    total: float
    kept: Keeps
    attempt: int = 0
    gradients: list[Tensor | None] = field(default_factory=list)
    """Kept, so that no other tensor gets their identity."""


class Pusher:
    """Hands the gradients of a step to the shards. With `early`, each piece goes as soon as backward has all of it; if
    it turns out at the step that a gradient is not the same any more (a second backward, unscaling, clipping), it goes
    again. `steps`: how many each part has made; `shared`: the servers that read this worker's segment; `coded`: the
    form in which pieces go to the others, None: as they are."""

    def __init__(
        self,
        replica: Replica,
        client: Client,
        steps: Sequence[int],
        sharing: Sharing | None,
        shared: set[int],
        early: bool,
        coded: Coded | None,
        constants: Constants,
    ) -> None:
        self._replica = replica
        self._client = client
        self._constants = constants
        self._steps = steps
        self._early = early
        self.is_paused = False
        """While set, no gradient is sent before the step."""
        self._stepped = len(steps) - 1
        self._places: dict[int, Place] = {}
        self._regrets: Counter[Place] = Counter()
        self._pieces = [piece for piece in replica.layout.pieces if piece.kind != "frozen"]
        self._parts = [[piece for piece in self._pieces if piece.part == part] for part in range(len(steps))]
        self._coded = coded
        self._kept: dict[int, Keeps] = {piece.index: {} for piece in self._pieces}
        self._shared = shared
        self._rooms = {piece.index: self._make_room(piece, sharing) for piece in self._pieces}
        self._scratches: dict[torch.dtype, Tensor] = {}
        self._left: dict[int, Left] = {}
        self._ready: dict[int, int] = {}
        if early:
            self._hook()

    def _make_room(self, piece: Piece, sharing: Sharing | None) -> Tensor | None:
        """Where a piece is put together: in shared memory, or where small tensors are joined, or where it is kept to
        know later what has left."""
        dtype = dtype_of(piece.dtype)
        if sharing is not None and piece.shard in self._shared:
            return from_bytes(sharing.gradient(piece.index, piece.nbytes), dtype, (piece.numel,))
        return torch.empty(piece.numel, dtype=dtype) if self._early or len(piece.slices) > 1 else None

    def _hook(self) -> None:
        pieces: dict[int, list[Piece]] = {}
        for piece in self._pieces:
            for part in piece.slices if piece.kind == "param" else ():
                pieces.setdefault(part.tensor, []).append(piece)
        for tensor, where in pieces.items():
            on_gradient(self._replica.parameter(tensor), functools.partial(_came, weakref.ref(self), where))

    def on_gradient(self, pieces: list[Piece]) -> None:
        """A backward pass has brought a gradient, of which these pieces hold some."""
        for piece in pieces:
            place = piece.part, self._stepped
            if self.is_paused or self._regrets[place] >= PATIENCE:
                continue
            count = self._ready[piece.index] = self._ready.get(piece.index, 0) + 1
            if count == len(piece.slices) and piece.index not in self._left:
                self._places[piece.part] = place
                self._leave(piece)

    def _leave(self, piece: Piece) -> None:
        """Backward has all of a piece."""
        self._client.tell_shards([self._frame(piece, None, early=True)])

    def finish(self, part: int, gradients: Mapping[str, Tensor] | None) -> bool:
        """Send what of a part has not left yet, and again what has changed; `gradients` by name instead of the
        parameters' own. False when some value may not be finite."""
        finite = True
        notices: list[ToShard] = []  # of what is in shared memory: together, since each would wake the server
        for piece in self._parts[part]:
            left = self._left.get(piece.index)
            if left is None or gradients is not None or self._has_changed(piece, left):
                frame = self._frame(piece, gradients, 0 if left is None else left.attempt + 1)
                if piece.shard in self._shared:
                    notices.append(frame)
                else:
                    self._client.tell_shards([frame])
            finite = finite and math.isfinite(self._left[piece.index].total)
        if notices:
            self._client.tell_shards(notices)
        if (place := self._places.pop(part, None)) is not None:
            self._regrets[place] = self._regrets[place] + 1 if self._was_early_in_vain(part) else 0
        return finite

    def _was_early_in_vain(self, part: int) -> bool:
        return bool(self.redone(part))

    def total(self, part: int) -> float:
        """The sum of all elements of the step's gradient."""
        return sum(self._left[piece.index].total for piece in self._parts[part])

    def redone(self, part: int) -> dict[int, int]:
        """How often pieces went again in this step, by shard."""
        counts: dict[int, int] = {}
        for piece in self._parts[part]:
            if (left := self._left.get(piece.index)) is not None and left.attempt:
                counts[piece.shard] = counts.get(piece.shard, 0) + left.attempt
        return counts

    def used(self, part: int) -> None:
        """The part's present step is in an update."""
        for piece in self._parts[part]:
            if (left := self._left.get(piece.index)) is not None:
                self._kept[piece.index] = left.kept

    def forget(self, part: int) -> None:
        """The part has stepped: nothing of its next step has left."""
        self._stepped = part
        self._ready.clear()
        for piece in self._parts[part]:
            self._left.pop(piece.index, None)

    def send_plain(self) -> None:
        """Gradients travel as they are, from the first one on."""
        self._coded = None

    def state_dict(self) -> dict[str, Any]:
        """What the codec has kept."""
        return {} if self._coded is None else self._coded.pack(self._pieces, self._kept)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on with what a codec had kept."""
        if self._coded is not None:
            self._kept = self._coded.unpack(self._pieces, state)

    def _frame(
        self, piece: Piece, gradients: Mapping[str, Tensor] | None, attempt: int = 0, early: bool = False
    ) -> ToShard:
        found = [self._replica.gradient(s.tensor) for s in piece.slices] if early else []
        present, values = self._gather(piece, gradients)
        if piece.kind == "buffer" and self._constants.is_unchanged(piece, [as_bytes(values)]):
            present, values = (), values[:0]
        total = _total(values) if piece.kind == "param" else 0.0
        shared, chunks, kept = piece.shard in self._shared, [values], self._kept[piece.index]
        coded = None if shared else self._coded
        if coded is not None:
            chunks, kept = coded.encode(piece, present, values, kept)
        self._left[piece.index] = Left(_see(found), values, total, kept, attempt, found)
        push = m.Push(self._steps[piece.part], piece.index, present, attempt, shared, coded is not None)
        return piece.shard, piece.index, push, () if shared else [as_bytes(chunk) for chunk in chunks]

    def _gather(self, piece: Piece, gradients: Mapping[str, Tensor] | None) -> tuple[tuple[int, ...] | None, Tensor]:
        """What `Replica.gradients` gives, in the piece's room where it has one."""
        return self._replica.gradients(piece, gradients, self._rooms[piece.index])

    def _has_changed(self, piece: Piece, left: Left) -> bool:
        """Whether gradients are others, or were written to since; also through `.data`, which leaves no other trace."""
        if _see([self._replica.gradient(s.tensor) for s in piece.slices]) != left.seen:
            return True
        scratch = self._scratch(piece) if len(piece.slices) > 1 else None
        return not same_bytes(self._replica.gradients(piece, out=scratch)[1], left.values)

    def _scratch(self, piece: Piece) -> Tensor:
        """Memory in which to put a piece together just to look at it."""
        dtype = dtype_of(piece.dtype)
        if dtype not in self._scratches:
            most = max(p.numel for p in self._pieces if p.dtype == piece.dtype)
            self._scratches[dtype] = torch.empty(most, dtype=dtype)
        return self._scratches[dtype][: piece.numel]


def _came(pusher: weakref.ref[Pusher], pieces: list[Piece], _: Tensor) -> None:
    """What a parameter calls, which does not keep the run's memory after its end."""
    if (found := pusher()) is not None:
        found.on_gradient(pieces)


def _see(gradients: Sequence[Tensor | None]) -> Seen:
    return tuple(None if g is None else (id(g), g._version) for g in gradients)


def _total(values: Tensor) -> float:
    """The sum of a piece's elements: it is not finite if one of them is not."""
    if values.is_complex():
        values = torch.view_as_real(values)
    return values.sum(dtype=torch.float64 if values.dtype == torch.float64 else torch.float32).item()
