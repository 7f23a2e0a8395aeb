"""How a worker's own model and optimizers come to hold what a cut has, where each worker runs them itself."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.exchange.archive import Archive
from paceline.state.describe import is_standard
from paceline.state.fused import align_state
from paceline.state.moments import State, is_per_element
from paceline.state.optimizer_snapshot import restore
from paceline.state.replica import Replica
from paceline.state.saved import Saved
from paceline.state.spec import FROZEN
from paceline.state.tensors import as_bytes


def take_in(saved: Saved, replica: Replica, optimizers: Sequence[torch.optim.Optimizer], archive: Archive) -> None:
    """Values, buffers and the optimizers' state. Raises SaveError for what the cut lacks."""
    spec = replica.spec
    saved.download, unchanged = archive.download, archive.unchanged(replica.layout)
    for piece in replica.layout.pieces:
        ranges = piece.ranges(spec)
        if piece.index not in unchanged or any(saved.overrides(*span) for span in ranges):
            replica.load(piece, as_bytes(torch.cat([saved.values(*span) for span in ranges])))
    states: list[defaultdict[Tensor, Any]] = [defaultdict(dict) for _ in optimizers]
    for index, tensor in enumerate(spec.tensors):
        parameter = replica.parameter(index)
        if tensor.group != FROZEN and (state := saved.state(tensor.name, 0, tensor.numel)):
            states[tensor.part][parameter] = _shaped(state, parameter, spec.optimizers[tensor.part].elementwise)
    for part, (optimizer, found) in enumerate(zip(optimizers, states, strict=True)):
        if is_standard(optimizer):
            optimizer.state = found
        else:  # a wrapper may share its state with the inner optimizer, or hold objects that no file has
            for key, state in found.items():
                optimizer.state.setdefault(key, {}).update(state)
            if (data := saved.snapshot(part)) is not None:
                restore(optimizer, data)
        align_state(optimizer)


def _shaped(state: State, parameter: Tensor, elementwise: bool) -> State:
    """Move the state to the parameter's device. Only the state of an `elementwise` optimizer was saved flat."""
    return state | {
        key: (value.view(parameter.shape) if elementwise else value).to(parameter.device)
        for key, value in state.items()
        if is_per_element(key, value)
    }
