"""Show the whole `optimizer.state` to one machine, which reads it without the others in order to save it."""

from collections import defaultdict
from collections.abc import Iterator

import torch
from torch import Tensor

from paceline.model import scratch
from paceline.model.optimizers import snapshot
from paceline.model.serialization import state_dicts
from paceline.model.serialization.optimizer_state import State
from paceline.split.exchange.rank_shards import RankShards
from paceline.split.link_mesh import LinkMesh
from paceline.utils.torch_private import version_of

READ = "read optimizer state"


class SoloState:
    """Puts file-backed copies into the script's optimizer, until `close`. All machines construct it."""

    def __init__(self, shards: RankShards, mesh: LinkMesh) -> None:
        self._shards = shards
        self._mesh = mesh
        self._marks: dict[int, list[object]] = {}
        """By open optimizer, what tells whether the script has changed its state."""
        mesh.meetings.handlers[READ] = self._on_read

    @property
    def is_open(self) -> bool:
        return bool(self._marks)

    def open(self, optimizer_index: int) -> None:
        if optimizer_index in self._marks:
            return
        shards = self._shards
        optimizer = shards.split.optimizers[optimizer_index]
        is_custom = optimizer_index in shards.custom
        for index in shards.trained(optimizer_index):
            holders = shards.state_placement(index, shards.placement[index]).holders
            if self._mesh.rank not in holders:
                state = state_dicts.from_bytes(self._mesh.meetings.request(holders[0], READ, index)())
            else:  # A custom optimizer is the script's own object, so it has this machine's state already.
                state = {} if is_custom else shards.state(index)
            handle = shards.split.shards[index].handle
            if state and is_custom:
                snapshot.load_flat_state(optimizer, handle, _in_files(state))
            elif state:
                optimizer.state[handle] = _in_files(state)
        self._marks[optimizer_index] = self._mark(optimizer_index)

    def close(self) -> None:
        """Drop the copies. Raises ScriptError if the script has changed them, which the other machines would miss."""
        while self._marks:
            optimizer_index, before = self._marks.popitem()
            if self._mark(optimizer_index) != before:
                raise self._mesh.meetings.needs_others("a change of the optimizer's state")
            if (custom := self._shards.custom.get(optimizer_index)) is not None:
                custom.close_state()
            else:
                self._shards.split.optimizers[optimizer_index].state = defaultdict(dict)

    def _mark(self, optimizer_index: int) -> list[object]:
        states = self._shards.split.optimizers[optimizer_index].state.values()
        values = [value for state in states if isinstance(state, dict) for value in state.values()]
        return [(id(each), version_of(each)) if isinstance(each, Tensor) else id(each) for each in values]

    def _on_read(self, index: int) -> Iterator[bytes]:
        yield state_dicts.EncodedState(dict(self._shards.state(index)), "optimizer.state").to_bytes()


@torch.inference_mode(False)
def _in_files(state: State) -> State:
    tensors = {key: value for key, value in state.items() if isinstance(value, Tensor)}
    return state | {key: scratch.evict(scratch.empty(x.shape, x.dtype).copy_(x)) for key, x in tensors.items()}
