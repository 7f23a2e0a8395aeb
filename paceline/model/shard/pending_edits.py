"""Hold a script's direct changes to weights and optimizer state, until the coordinator accepts or drops them.

An *edit* is a change outside `optimizer.step()`, such as clamping weights or loading a state dict. The script makes it
on its worker's copy of the model, but the parameter servers hold the real weights. The worker therefore sends them each
changed *chunk*, a flat tensor of parameters or buffers, and the server calls `stage` or `stage_state`.

All workers run the same statement, and it must take effect once. The coordinator decides whose edit counts, and each
server then calls `adopt` for that worker, or to drop the others' edits.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.model.layout import Chunk
from paceline.model.serialization.optimizer_state import State, pack, unpack
from paceline.model.shard.copy_on_write import ShardMemory
from paceline.model.shard.optimizer_unit import OptimizerUnit
from paceline.model.spec import StateEntry
from paceline.model.tensor_bytes import Bytes, dtype_of, from_bytes, same_bytes


class Edit(NamedTuple):
    """A chunk's values after an edit, and those that the worker had before it. Without `old`, `new` replaces all."""

    chunk: Chunk
    new: Tensor
    old: Tensor | None


class StateEdit(NamedTuple):
    """A chunk's new optimizer state, by the position of each parameter's slice in the chunk."""

    chunk: Chunk
    states: dict[int, State]


class PendingEdits:
    """The edits that one server has received and not yet applied or dropped."""

    def __init__(self, memory: ShardMemory, units: Sequence[OptimizerUnit]) -> None:
        self._memory = memory
        self._units = {chunk.index: unit for unit in units for chunk in unit.chunks}
        """The optimizer instance of each trained chunk."""
        # These are keyed by worker, and then by chunk index.
        self._edits: dict[int, dict[int, Edit]] = {}
        self._state_edits: dict[int, dict[int, StateEdit]] = {}

    def stage(self, worker: int, chunk: Chunk, payload: Bytes, read: bool) -> bool:
        """Hold a chunk's new values, in place of any earlier edit of it by this worker.

        Args:
            worker: The worker whose script has made the edit.
            chunk: The edited chunk.
            payload: The new values.
            read: Whether the values from before the edit follow in the payload.

        Returns:
            Whether the edit changes anything. If not, it is not kept.

        Raises:
            FrameError: The payload has the wrong size.
        """
        view = memoryview(payload).cast("B")
        shape = (chunk.numel,)
        dtype = dtype_of(chunk.dtype)
        new = from_bytes(view[: chunk.nbytes], dtype, shape).clone()
        old = from_bytes(view[chunk.nbytes :], dtype, shape).clone() if read else None
        edits = self._edits.setdefault(worker, {})
        edits.pop(chunk.index, None)
        before = self._memory.flats[chunk.index] if old is None else old
        if same_bytes(new, before):
            return False
        edits[chunk.index] = Edit(chunk, new, old)
        return True

    def stage_state(self, worker: int, chunk: Chunk, entries: Sequence[StateEntry], payload: Bytes) -> None:
        """Hold a chunk's new optimizer state. Raises FrameError if the entries and the payload do not match."""
        self._state_edits.setdefault(worker, {})[chunk.index] = StateEdit(chunk, unpack(entries, payload))

    def adopt(self, worker: int, use: bool, copy: Callable[[Chunk], Tensor | None] = lambda _: None) -> list[Edit]:
        """Apply or drop all of a worker's edits.

        Args:
            worker: The worker.
            use: Whether to apply them.
            copy: Returns a chunk as the workers have it, if they get compressed weights that differ from the server's.

        Returns:
            The applied edits of weights.

        Raises:
            FrameError: An optimizer state does not match its parameter.
        """
        edits = self._edits.pop(worker, {})
        state_edits = self._state_edits.pop(worker, {})
        if not use:
            return []
        with torch.no_grad():
            for chunk, new, old in edits.values():
                now = self._memory.writable(chunk.index)
                now.copy_(new if old is None else merge_edit(now, new, old, copy(chunk)))
                if chunk.index in self._units:
                    self._units[chunk.index].reload(chunk)  # The optimizer may step a copy of these weights.
        for chunk, states in state_edits.values():
            self._units[chunk.index].set_state(chunk, states)
        return list(edits.values())

    def state(self, chunk: Chunk) -> tuple[tuple[StateEntry, ...], list[memoryview]]:
        """Return a chunk's optimizer state as entries and a payload, for a script that reads `optimizer.state`."""
        return pack(self._units[chunk.index].state(chunk))


def merge_edit(now: Tensor, new: Tensor, old: Tensor, seen: Tensor | None = None) -> Tensor:
    """Return the weights `now` with the edit from `old` to `new`, keeping any update that was made since `old`.

    An edited element that has not been updated since becomes exactly `new`, so a pruned weight is exactly 0. One that
    has been updated gets the difference added.

    Args:
        now: The current weights.
        new: The editing worker's weights after the edit.
        old: Its weights before the edit.
        seen: The workers' copy of `now`, if compression makes it differ.
    """
    overwritten = torch.where(new == old, now, new)
    if not (now.is_floating_point() or now.is_complex()):
        return overwritten
    is_not_updated = (now if seen is None else seen) == old
    difference = new - old
    # An edit from or to infinity or NaN has no meaningful difference.
    return torch.where(is_not_updated | ~torch.isfinite(difference), overwritten, now + difference)
