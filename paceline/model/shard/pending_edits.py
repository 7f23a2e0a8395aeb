"""Stage a script's direct changes to weights and optimizer state until the coordinator accepts or drops them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from paceline.model.layout import Chunk
from paceline.model.serialization.optimizer_state import State, pack, unpack
from paceline.model.shard.copy_on_write import ShardMemory
from paceline.model.shard.optimizer_unit import OptimizerUnit
from paceline.model.spec import StateEntry
from paceline.model.tensor_bytes import Bytes, dtype_of, from_bytes, same_bytes

Edit = tuple[Chunk, Tensor, Tensor | None]
"""A chunk, its edited values, and the base values that were edited, if known."""


class PendingEdits:
    """A shard's staged edits, by worker and chunk."""

    def __init__(self, memory: ShardMemory, units: Sequence[OptimizerUnit]) -> None:
        self._memory = memory
        self._units = {chunk.index: unit for unit in units for chunk in unit.chunks}
        self._values: dict[int, dict[int, Edit]] = {}
        self._states: dict[int, dict[int, tuple[Chunk, dict[int, State]]]] = {}

    def stage(self, worker: int, chunk: Chunk, payload: Bytes, read: bool) -> bool:
        """Stage a chunk's new values, and return whether they differ from the base. With `read`, the base follows them
        in the payload. Raises FrameError if the payload has the wrong size."""
        view = memoryview(payload).cast("B")
        shape, dtype = (chunk.numel,), dtype_of(chunk.dtype)
        new = from_bytes(view[: chunk.nbytes], dtype, shape).clone()
        old = from_bytes(view[chunk.nbytes :], dtype, shape).clone() if read else None
        kept = self._values.setdefault(worker, {})
        kept.pop(chunk.index, None)
        if same_bytes(new, self._memory.flats[chunk.index] if old is None else old):
            return False
        kept[chunk.index] = (chunk, new, old)
        return True

    def stage_state(self, worker: int, chunk: Chunk, entries: Sequence[StateEntry], payload: Bytes) -> None:
        """Stage new optimizer state. Raises FrameError if the entries and the payload do not match."""
        self._states.setdefault(worker, {})[chunk.index] = (chunk, unpack(entries, payload))

    def adopt(self, worker: int, use: bool, copy: Callable[[Chunk], Tensor | None] = lambda _: None) -> list[Edit]:
        """Apply (`use`) or drop a worker's edits, and return the applied ones. `copy(chunk)` gives the workers' copy if
        it differs from the shard's weights. Raises FrameError for mismatched optimizer state."""
        values, states = self._values.pop(worker, {}), self._states.pop(worker, {})
        if not use:
            return []
        with torch.no_grad():
            for chunk, new, old in values.values():
                now = self._memory.writable(chunk.index)
                now.copy_(new if old is None else merge_edit(now, new, old, copy(chunk)))
                if chunk.index in self._units:
                    self._units[chunk.index].reload(chunk)
        for chunk, state in states.values():
            self._units[chunk.index].set_state(chunk, state)
        return list(values.values())

    def state(self, chunk: Chunk) -> tuple[tuple[StateEntry, ...], list[memoryview]]:
        """The optimizer's state of a chunk, packed."""
        return pack(self._units[chunk.index].state(chunk))


def merge_edit(now: Tensor, new: Tensor, old: Tensor, seen: Tensor | None = None) -> Tensor:
    """Apply the edit from `old` to `new` to the weights `now`, of which `seen` is the workers' copy. Elements without a
    concurrent update become exactly `new`. The others get the difference added."""
    kept = torch.where(new == old, now, new)
    if now.is_floating_point() or now.is_complex():
        return torch.where(
            ((now if seen is None else seen) == old) | ~torch.isfinite(new - old), kept, now + (new - old)
        )
    return kept
