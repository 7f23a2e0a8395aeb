"""Initialize the global model, and apply a round's average update to it."""

import warnings

import numpy as np
from torch import Tensor

from paceline.errors import FrameError, SettingWarning
from paceline.federated.algorithms import Algorithm, Average
from paceline.federated.messages import Initial, Tensors
from paceline.federated.server.state import State
from paceline.federated.update_layout import UpdateLayout, add_change, is_finite
from paceline.model.weighted_sums import is_binary
from paceline.utils.log import notice

BLENDED_MASK = (
    "the clients' values of {!r} differ or have noise added, so the global model has a mask that no client chose. "
    "Prune before prepare(), or list the mask in local_layers to keep one for each client"
)
RESERVED = "__metadata__"
MASK_TOLERANCE = 1e-3
"""Allows for the fixed-point rounding of secure aggregation."""


def initialize(state: State, model: Initial, values: Tensors | None) -> None:
    """Adopt a client's model, with the server's own `values` if it has any. Raises FrameError if it is unusable."""
    if not model.weights or not {*model.buffers, *model.aliases.values()} <= model.weights.keys():
        raise FrameError("the model is empty, or names a buffer or tied tensor that it does not contain")
    if both := model.aliases.keys() & model.weights.keys():
        raise FrameError(f"{min(both)[:80]!r} is both a tensor and a further name of one")
    if RESERVED in model.weights or RESERVED in model.aliases:
        raise FrameError(f"a tensor is named {RESERVED!r}, which a safetensors file cannot hold")
    weights = dict(model.weights) if values is None else _with_values(model, values)
    buffers = set(model.buffers)
    for name, value in weights.items():
        if name not in buffers and not is_finite(value):
            raise FrameError(f"{name[:80]!r} is not finite")
    state.weights = weights
    state.buffers = model.buffers
    state.aliases = model.aliases
    state.frozen = model.frozen
    if not state.agreed:  # Otherwise the check has settled it.
        state.adapter = model.adapter


def _with_values(model: Initial, values: Tensors) -> Tensors:
    values = {model.aliases.get(name, name): value for name, value in values.items()}
    for name, like in model.weights.items():
        if name not in values or values[name].shape != like.shape:
            raise FrameError(f"initial_weights has no tensor {name[:80]!r} of shape {list(like.shape)}")
    if unused := sorted(values.keys() - model.weights.keys()):
        names = ", ".join(unused[:5]) + (", ..." if unused[5:] else "")
        what = f"initial_weights has tensors that the clients do not share, and they are ignored: {names}"
        warnings.warn(f"{what}. Load frozen and local layers in the script", SettingWarning, stacklevel=2)
    return {name: values[name].detach().to(like, copy=True) for name, like in model.weights.items()}


def apply(state: State, algorithm: Algorithm, layout: UpdateLayout, average: np.ndarray, clients: int) -> bool:
    """Take one server step. Return False, and change nothing, if a value overflows.

    Buffers bypass the algorithm, because momentum can make a running variance negative. The weights are replaced
    rather than modified, because messages in flight refer to them.
    """
    delta, extras, buffers = layout.split(average)
    updated = dict(state.algorithm)
    changes = algorithm.step(Average(delta, extras, clients), updated) | buffers
    weights = {name: add_change(value, changes[name]) for name, value in state.weights.items()}
    overflows = any(not is_finite(value) and is_finite(state.weights[name]) for name, value in weights.items())
    if overflows or not all(map(is_finite, updated.values())):
        return False
    if name := next((name for name, change in buffers.items() if _blends(name, state.weights[name], change)), None):
        notice(BLENDED_MASK.format(name[:80]))
    state.weights = weights
    state.algorithm = updated
    state.version += 1
    return True


def _blends(name: str, value: Tensor, change: Tensor) -> bool:
    """Return whether a buffer is a mask of zeros and ones, and only some clients have flipped one of its elements."""
    return name.endswith("mask") and bool(((change - change.round()).abs() > MASK_TOLERANCE).any()) and is_binary(value)
