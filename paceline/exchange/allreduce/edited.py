"""What a script has changed in its model, or in an optimizer's state and settings, since the last update."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.exchange.allreduce.said import TAKEN_OVER, Said, digest
from paceline.exchange.allreduce.taking_over import packed
from paceline.protocol.changes import KEPT, LATER
from paceline.state import custom_optimizer as custom
from paceline.state.describe import hyperparameters, is_standard
from paceline.state.rebuild import plain
from paceline.state.replica import Replica
from paceline.state.tensors import Bytes
from paceline.watch.records import NOTICE, notice

Trace = tuple[tuple[int, str, Any], ...]


class Edited:
    """Finds it by the traces that it leaves, and names it by a digest. An optimizer's state is followed once the script
    has looked at it."""

    def __init__(self, replica: Replica, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._replica = replica
        self._optimizers = optimizers
        self._seen: dict[int, Trace] = {}
        self._has_taken_over = False

    def follow(self, part: int) -> None:
        """The script gets hold of an optimizer's state."""
        self._seen.setdefault(part, _trace(self._optimizers[part]))

    def keep(self) -> None:
        """All replicas are as they should be: what changes from now on is an edit."""
        self._has_taken_over = False
        self._replica.note()
        self._seen = {part: _trace(self._optimizers[part]) for part in self._seen}

    def take_over(self) -> None:
        """This member holds what another one has changed, which not all may have got."""
        self._has_taken_over = True

    def compare(self) -> float:
        """A digest of all parameters, changed or not."""
        digests = self._replica.digests({tensor.name for tensor in self._replica.spec.tensors})
        return digest(each.encode() for each in digests.values())

    def digest(self) -> float:
        """Of all that has changed; 0 when nothing has."""
        if self._has_taken_over:
            return TAKEN_OVER
        changed = list(self._changed())
        return digest(changed) if changed else 0.0

    def _changed(self) -> Iterator[Bytes]:
        for piece, _, values in self._replica.edits(buffers=False):
            yield piece.index.to_bytes(4, "little")
            yield from values
        for part, seen in self._seen.items():
            if _trace(self._optimizers[part]) != seen:
                entries, payload = packed(self._optimizers[part])
                yield msgspec.msgpack.encode((part, entries))
                yield from payload


class Counted:
    """What scripts change at a count of steps over all epochs, of which workers may have made unequally many: one that
    is behind repeats what another has changed at the same step of its own; see `paceline.protocol.changes`.

    `changed` is the last step of this worker before which its script changed something that no other had."""

    def __init__(self) -> None:
        self.changed = -1.0
        self.rested = -1
        """The last step before which this worker may have been between two epochs."""
        self._made: deque[float] = deque(maxlen=KEPT)
        self._last: set[float] = set()
        """The newest of each member."""
        self._furthest = -1.0
        self._since = 0.0
        """Before this step, something was changed at each, as far as is known."""
        self._own: set[int] = set()

    def note(self, step: int) -> None:
        """This worker's script has changed something before its `step`. If it does so at each, it repeats nothing."""
        is_known = step < self._since or step in self._made
        if self.changed == step or not is_known or step > self._furthest or step - 1 in self._own:
            self.changed = step
        else:
            notice(f"{NOTICE}{LATER}")
        self._own = {own for own in self._own if own >= step - 1}
        if step != self.rested:
            self._own.add(step)

    def hear(self, rows: Sequence[Said]) -> None:
        """The members have told of their steps and changes."""
        if self._furthest < 0 or len(self._made) == KEPT:
            self._since = self._made[0] if self._made else max(row.step for row in rows)
        self._furthest = max(row.step for row in rows)
        last = {row.changed for row in rows if row.changed >= 0}
        self._made.extend(last - self._last)
        self._last = last


def leader(rows: Sequence[Said]) -> int:
    """The member whose model holds for all: of those whose scripts have changed something, and repeat nobody, the one
    that is furthest; else one that holds such a change, or has changed nothing. Who has joined late does what was done
    long ago."""

    def order(rank: int) -> tuple[float, ...]:
        row = rows[rank]
        is_first = row.edits not in (0.0, TAKEN_OVER) and row.changed == row.step
        return is_first, row.step if is_first else 0, row.edits == TAKEN_OVER, not row.edits, -rank

    return max((rank for rank, row in enumerate(rows) if not row.is_late), key=order, default=0)


def settings(optimizer: torch.optim.Optimizer) -> bytes:
    """An optimizer's hyperparameters as they stand, including the scalar attributes of a custom one."""
    return msgspec.msgpack.encode(hyperparameters(optimizer) if is_standard(optimizer) else custom.scalars(optimizer))


@contextlib.contextmanager
def hyperparameters_of(optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]] | None) -> Iterator[None]:
    """Meanwhile an optimizer has these ones (None: its own). A value that its step changes stays changed."""
    if groups is None:
        yield
        return
    spaces = optimizer.param_groups if is_standard(optimizer) else custom.namespaces(optimizer)
    replaced = []
    for space, own, other in zip(spaces, msgspec.msgpack.decode(settings(optimizer)), groups, strict=True):
        for key, value in plain(other).items():
            if key not in own or own[key] != other[key]:
                replaced.append((space, key, space.get(key, value), value))
                space[key] = value
    try:
        yield
    finally:
        for space, key, before, value in reversed(replaced):  # a wrapper lists shared groups twice
            if space.get(key) is value:
                space[key] = before


def _trace(optimizer: torch.optim.Optimizer) -> Trace:
    return tuple(
        (id(owner), key, _mark(value))
        for each in custom.nested(optimizer)
        for owner, state in getattr(each, "state", {}).items()
        for key, value in (state.items() if isinstance(state, dict) else [("", state)])
    )


def _mark(value: Any) -> Any:
    if isinstance(value, Tensor):
        return id(value), value._version, value.data_ptr()
    return value if custom.is_scalar(value) else id(value)
