"""Load a checkpoint into a worker's model and optimizers, for backends in which workers apply the updates."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.model.describe import is_standard
from paceline.model.optimizers.fused_kernels import align_state
from paceline.model.optimizers.paged import page_state
from paceline.model.optimizers.snapshot import load_flat_state, restore
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.serialization.optimizer_state import State, is_per_element
from paceline.model.spec import FROZEN
from paceline.model.tensor_bytes import as_bytes
from paceline.train.exchange.frozen_archive import FrozenArchive


def restore_replica(
    saved: SavedModel,
    replica: Replica,
    optimizers: Sequence[torch.optim.Optimizer],
    archive: FrozenArchive | None = None,
) -> None:
    """Restore weights, buffers and optimizer state. Raises SaveError if the checkpoint lacks any of them."""
    spec = replica.spec
    unchanged = set[int]()
    if archive is not None:
        saved.download = archive.download
        unchanged = archive.unchanged(replica.layout)
    for chunk in replica.layout.chunks:
        ranges = chunk.ranges(spec)
        if chunk.index not in unchanged or any(saved.overrides(*span) for span in ranges):
            replica.load(chunk, as_bytes(torch.cat([saved.values(*span) for span in ranges])))
    states: list[defaultdict[Tensor, Any]] = [defaultdict(dict) for _ in optimizers]
    for index, tensor in enumerate(spec.tensors):
        parameter = replica.parameter(index)
        if tensor.group != FROZEN and (state := saved.state(tensor.name, 0, tensor.numel)):
            is_elementwise = spec.optimizers[tensor.optimizer_index].elementwise
            state = shaped_state(state, parameter, is_elementwise)  # Paged at once, since all may not fit the GPU.
            states[tensor.optimizer_index][parameter] = page_state(optimizers[tensor.optimizer_index], parameter, state)
    for optimizer_index, (optimizer, found) in enumerate(zip(optimizers, states, strict=True)):
        if is_standard(optimizer):
            optimizer.state = found
        else:  # a wrapper may share its state with the inner optimizer, or hold objects that no file has
            for key, state in found.items():
                load_flat_state(optimizer, key, state)
            if (data := saved.snapshot(optimizer_index)) is not None:
                restore(optimizer, data)
        align_state(optimizer)


def shaped_state(state: State, parameter: Tensor, elementwise: bool) -> State:
    """Move the state to the parameter's device. Only the state of an `elementwise` optimizer is stored flat."""
    return state | {
        key: (value.view(parameter.shape) if elementwise else value).to(parameter.device)
        for key, value in state.items()
        if is_per_element(key, value)
    }
