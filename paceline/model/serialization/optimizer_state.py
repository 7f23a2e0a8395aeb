"""Pack, slice and concatenate optimizer state for transfer between shards and workers.

Per-element state is split like its parameter. Scalars such as the step count are repeated for each slice.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.errors import FrameError, OptimizerError
from paceline.model.spec import StateEntry
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_name, dtype_of, from_bytes

SCALAR_KEYS = frozenset({"step", "mu_product", "eta", "mu"})
"""The state that PyTorch's elementwise optimizers keep per parameter instead of per element."""

State = dict[str, Any]
"""The optimizer's state of one parameter, or of one slice of it."""

StateHeader = tuple[tuple[StateEntry, ...], bytes, dict[str, tuple[str, tuple[int, ...]]]]
"""A parameter's packed scalar optimizer state, and the dtype and shape of its other tensors."""


def pack(states: Mapping[int, Mapping[str, Any]]) -> tuple[tuple[StateEntry, ...], list[memoryview]]:
    """Serialize states, keyed by slice position, as entries and tensor bytes. Raises OptimizerError for other types."""
    entries = []
    payload = []
    for position, state in sorted(states.items()):
        for key, value in state.items():
            if isinstance(value, Tensor):
                entries.append(StateEntry(position, key, None, dtype_name(value.dtype), tuple(value.shape)))
                payload.append(as_bytes(value))
            elif value is None or isinstance(value, bool | int | float | str):
                entries.append(StateEntry(position, key, value))
            else:
                what = f"the optimizer's state {key!r} is a {type(value).__name__}"
                raise OptimizerError(what, "keep tensors, numbers and text in an optimizer's state")
    return tuple(entries), payload


def unpack(entries: Sequence[StateEntry], payload: Bytes) -> dict[int, State]:
    """Reverse `pack`, copying the tensors. Raises FrameError if the payload has the wrong size."""
    view = memoryview(payload).cast("B")
    at = 0
    states: dict[int, State] = {}
    for entry in entries:
        value = entry.value
        if entry.dtype:
            dtype = dtype_of(entry.dtype)
            nbytes = math.prod(entry.shape) * dtype.itemsize
            if at + nbytes > view.nbytes:
                raise FrameError(f"an optimizer's state of {view.nbytes} bytes ends in the middle of {entry.key}")
            value = from_bytes(bytearray(view[at : at + nbytes]), dtype, entry.shape)
            at += nbytes
        states.setdefault(entry.position, {})[entry.key] = value
    if at != view.nbytes:
        raise FrameError(f"an optimizer's state of {view.nbytes} bytes, of which the entries describe {at}")
    return states


def state_header(state: State) -> bytes:
    """Encode a `StateHeader`."""
    tensors = {key: (dtype_name(v.dtype), tuple(v.shape)) for key, v in state.items() if is_per_element(key, v)}
    entries, payload = pack({0: {key: value for key, value in state.items() if key not in tensors}})
    return msgspec.msgpack.encode((entries, b"".join(payload), tensors))


def parse_header(header: bytes) -> tuple[State, dict[str, tuple[torch.dtype, tuple[int, ...]]]]:
    """Return the scalar state, and the dtype and shape of the other tensors."""
    entries, payload, tensors = msgspec.msgpack.decode(header, type=StateHeader)
    return unpack(entries, payload).get(0, {}), {key: (dtype_of(name), shape) for key, (name, shape) in tensors.items()}


def is_per_element(key: str, value: Any) -> bool:
    """Whether an elementwise optimizer keeps this value for each element.

    >>> is_per_element("exp_avg", torch.zeros(3)), is_per_element("step", torch.tensor(1.0))
    (True, False)
    """
    return isinstance(value, Tensor) and key not in SCALAR_KEYS


def slice_state(state: State, start: int, stop: int, elementwise: bool) -> State:
    """Return the state of elements `start` to `stop`. Only an `elementwise` optimizer's state is sliced."""
    return {
        key: value.reshape(-1)[start:stop] if elementwise and is_per_element(key, value) else value
        for key, value in state.items()
    }


def same_scalars(one: State, other: State) -> bool:
    """Return whether two states have the same keys and equal per-parameter values."""
    return one.keys() == other.keys() and all(
        is_per_element(key, value) or bool(value == other[key]) for key, value in one.items()
    )


def concat_states(states: Sequence[State]) -> State:
    """Concatenate the per-element state of consecutive slices."""
    if len(states) < 2:
        return dict(states[0]) if states else {}
    return {
        key: torch.cat([state[key].view(-1) for state in states]) if is_per_element(key, value) else value
        for key, value in states[0].items()
    }
