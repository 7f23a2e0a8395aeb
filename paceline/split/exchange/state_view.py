"""Show the script whole tensors in `optimizer.state`, as in one process, and pick up its edits."""

import contextlib
import copy
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model import scratch
from paceline.model.describe import is_standard
from paceline.model.serialization.optimizer_state import State, is_per_element, parse_header, state_header
from paceline.model.tensor_hashes import digest_of
from paceline.split.exchange.commands import Commands
from paceline.split.split_model import SplitModel


class StateView:
    """Gives every rank a file-backed copy of the state of the `open_optimizers`. The leader's edits count.

    All ranks construct it, and the leader calls its methods inside `lead`. States are keyed by parameter index.
    """

    def __init__(self, split: SplitModel, commands: Commands) -> None:
        self.open_optimizers: set[int] = set()
        self._split = split
        self._states: Mapping[int, State] = {}
        self._digests: dict[int, object] = {}
        self._hooks = contextlib.ExitStack()
        self._open = commands.register("open state", self._on_open)
        self._close = commands.register("close state", self.drop)

    def open(self, optimizer_index: int, states: Mapping[int, State], on_all: bool) -> None:
        """Put these states into the script's optimizer on all ranks, or else on the leader until `drop`."""
        self._states = states
        self._open(optimizer_index, [(index, state_header(state)) for index, state in states.items() if state], on_all)
        self._digests |= {index: state_digest(self._current(index)) for index in states if on_all}

    def close(self) -> dict[int, State]:
        """Drop the copies, and return the edited states. Raises OptimizerError for a tensor that is not whole."""
        if not self.open_optimizers:
            return {}
        try:
            return dict(self._edited())
        finally:
            self._digests.clear()
            self._close()

    def remove_hooks(self) -> None:
        """Let the optimizers load as usual again. Any rank may call this."""
        self._hooks.close()

    def _current(self, index: int) -> State:
        optimizer = self._split.optimizers[self._split.spec.tensors[index].optimizer_index]
        return dict(optimizer.state.get(self._split.shards[index].handle, {}))

    def _edited(self) -> Iterator[tuple[int, State]]:
        for index, before in self._digests.items():
            state = self._current(index)
            tensor = self._split.spec.tensors[index]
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

    def _on_open(self, optimizer_index: int, headers: list[tuple[int, bytes]], on_all: bool) -> None:
        states = self._states
        self._states = {}
        mesh = self._split.mesh
        for index, header in headers if on_all or mesh.is_leader else ():
            state, tensors = parse_header(header)
            for key, (dtype, shape) in tensors.items():
                state[key] = states[index][key].contiguous() if mesh.is_leader else scratch.empty(shape, dtype)
                if on_all:
                    mesh.broadcast_bytes(state[key].view(-1).view(torch.uint8))
                scratch.evict(state[key])
            self._split.optimizers[optimizer_index].state[self._split.shards[index].handle] = state
        self.open_optimizers.add(optimizer_index)
        if is_standard(optimizer := self._split.optimizers[optimizer_index]):
            self._hooks.enter_context(_loading_on_host(optimizer))

    def drop(self) -> None:
        """Drop this rank's copies without looking for edits. All ranks call this."""
        self.remove_hooks()
        for optimizer_index in self.open_optimizers:
            self._split.optimizers[optimizer_index].state = defaultdict(dict)
        self.open_optimizers.clear()


@contextlib.contextmanager
def _loading_on_host(optimizer: Optimizer) -> Iterator[None]:
    """Keep `load_state_dict` from copying the whole state to this rank's device, or casting it in memory."""
    withheld: list[tuple[Tensor, str, Tensor]] = []

    def withhold(_: Optimizer, loaded: dict[str, Any]) -> None:
        withheld.clear()
        loaded["state"] = {key: copy.copy(state) for key, state in loaded["state"].items()}
        for saved, group in zip(loaded["param_groups"], optimizer.param_groups, strict=False):
            for key, parameter in zip(saved["params"], group["params"], strict=False):
                for field, value in (state := loaded["state"].get(key, {})).items():
                    if isinstance(value, Tensor) and value.is_cpu and value.nbytes >= scratch.MIN_FILE_BYTES:
                        withheld.append((parameter, field, value))
                        state[field] = None

    def add(_: Optimizer) -> None:
        while withheld:
            parameter, field, value = withheld.pop()
            if parameter.is_floating_point() and value.dtype != parameter.dtype:
                value = scratch.evict(scratch.empty(value.shape, parameter.dtype).copy_(value))
            optimizer.state[parameter][field] = value

    with (
        optimizer.register_load_state_dict_pre_hook(withhold),
        optimizer.register_load_state_dict_post_hook(add, prepend=True),
    ):
        yield


def state_digest(state: State) -> State:
    """Return the state with a hash in place of each tensor."""
    digests = dict(state)
    for key, value in state.items():
        if isinstance(value, Tensor):
            digests[key] = digest_of(value)
            scratch.evict(value)
    return digests
