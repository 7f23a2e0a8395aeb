"""Show the script whole tensors in `optimizer.state`, as in one process, and pick up its edits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from paceline.errors import OptimizerError
from paceline.model import scratch
from paceline.model.serialization.optimizer_state import State, is_per_element, parse_header, state_header
from paceline.model.tensor_hashes import digest_of
from paceline.parallel.split_model import SplitModel
from paceline.split_worker.exchange.commands import Commands


class StateView:
    """Gives every rank a file-backed copy of the state of the `open_optimizers`. The leader's edits count.

    All ranks construct it, and the leader calls its methods inside `lead`. States are keyed by parameter index.
    """

    def __init__(self, split: SplitModel, commands: Commands) -> None:
        self.open_optimizers: set[int] = set()
        self._split = split
        self._states: Mapping[int, State] = {}
        self._digests: dict[int, object] = {}
        self._open = commands.register("open state", self._on_open)
        self._close = commands.register("close state", self._on_close)

    def open(self, optimizer_index: int, states: Mapping[int, State]) -> None:
        """Put these states into the script's optimizer on all ranks."""
        self._states = states
        self._open(optimizer_index, [(index, state_header(state)) for index, state in states.items() if state])
        self._digests |= {index: state_digest(self._current(index)) for index in states}

    def close(self) -> dict[int, State]:
        """Drop the copies, and return the edited states. Raises OptimizerError for a tensor that is not whole."""
        if not self.open_optimizers:
            return {}
        try:
            return dict(self._edited())
        finally:
            self._digests.clear()
            self._close()

    def _current(self, index: int) -> State:
        optimizer = self._split.optimizers[self._split.spec.tensors[index].optimizer_index]
        return dict(optimizer.state.get(self._split.shards[index].handle, {}))

    def _edited(self) -> Iterator[tuple[int, State]]:
        for index, before in self._digests.items():
            state, tensor = self._current(index), self._split.spec.tensors[index]
            is_elementwise = self._split.spec.optimizers[tensor.optimizer_index].elementwise
            for key, value in state.items():
                is_misshapen = is_elementwise and is_per_element(key, value) and value.shape != tensor.shape
                if is_misshapen:
                    raise OptimizerError(
                        f"the optimizer's state {key!r} of {tensor.name} is not a whole tensor of shape {tensor.shape}",
                        "change the state in place, or assign a tensor with the parameter's shape",
                    )
            if state_digest(state) != before:
                yield index, state

    def _on_open(self, optimizer_index: int, headers: list[tuple[int, bytes]]) -> None:
        states, self._states, mesh = self._states, {}, self._split.mesh
        for index, header in headers:
            state, tensors = parse_header(header)
            for key, (dtype, shape) in tensors.items():
                state[key] = states[index][key].contiguous() if mesh.is_leader else scratch.empty(shape, dtype)
                mesh.broadcast_bytes(state[key].view(-1).view(torch.uint8))
                scratch.evict(state[key])
            self._split.optimizers[optimizer_index].state[self._split.shards[index].handle] = state
        self.open_optimizers.add(optimizer_index)

    def _on_close(self) -> None:
        for optimizer_index in self.open_optimizers:
            self._split.optimizers[optimizer_index].state = defaultdict(dict)
        self.open_optimizers.clear()


def state_digest(state: State) -> State:
    """Return the state with a hash in place of each tensor."""
    digests = dict(state)
    for key, value in state.items():
        if isinstance(value, Tensor):
            digests[key] = digest_of(value)
            scratch.evict(value)
    return digests
