"""Convert between an update's named tensors and one flat float64 vector, on which all aggregation works."""

from collections.abc import Collection

import numpy as np
import torch
from torch import Tensor

from paceline.errors import FrameError
from paceline.federated.algorithms import Algorithm
from paceline.federated.messages import Tensors


class UpdateLayout:
    """The order of an update's values: parameters, the algorithm's extras, then buffers, each sorted by name.

    Attributes:
        size: The length of the vector. A complex number takes two elements.
        extras_start: The number of parameter elements.
        buffers_start: The position of the first buffer element.
    """

    def __init__(self, weights: Tensors, buffers: Collection[str], algorithm: Algorithm) -> None:
        self.parameters = {name: weights[name] for name in sorted(weights.keys() - set(buffers))}
        self.extras = dict(sorted(algorithm.extras_like(self.parameters).items()))
        self.buffers = {name: weights[name] for name in sorted(buffers)}
        self.extras_start = _count(self.parameters)
        self.buffers_start = self.extras_start + _count(self.extras)
        self.size = self.buffers_start + _count(self.buffers)

    def flatten(self, delta: Tensors, extras: Tensors, buffers: Tensors) -> np.ndarray:
        """Return a new vector. It holds the differences between the values in `buffers` and the global model's.

        Raises:
            FrameError: A tensor is missing, unknown, misshapen or not finite.
        """
        _check_shapes(delta, self.parameters)
        _check_shapes(extras, self.extras)
        _check_shapes(buffers, self.buffers)
        arrays = [(name, _as_array(delta[name])) for name in self.parameters]
        arrays += [(name, _as_array(extras[name])) for name in self.extras]
        arrays += [(name, difference(buffers[name], start)) for name, start in self.buffers.items()]
        vector = np.concatenate([array for _, array in arrays], axis=None, dtype=np.float64)
        if not np.isfinite(vector).all():
            raise FrameError(next(f"{name!r} is not finite" for name, array in arrays if not np.isfinite(array).all()))
        return vector

    def split(self, vector: np.ndarray) -> list[Tensors]:
        """Return views of the vector's parameters, extras and buffers."""
        groups = (self.parameters, self.extras, self.buffers)
        chunks = iter(torch.from_numpy(vector).split([as_real(t).numel() for group in groups for t in group.values()]))
        return [{name: next(chunks).view(as_real(like).shape) for name, like in group.items()} for group in groups]


def add_change(value: Tensor, change: Tensor) -> Tensor:
    """Return `value` plus a float64 change, in its own type. A boolean flips if the majority has flipped it."""
    if value.dtype == torch.bool:
        return value ^ (change.abs() > 0.5)
    if value.is_complex():
        return torch.view_as_complex(as_real(value).double() + change).to(value.dtype)
    if value.is_floating_point():
        start = value.double()
        if not is_finite(start):
            start = start.masked_fill(start.isinf() & (change != 0), 0)
        return (start + change).to(value.dtype)
    return (value.long() + change.round().long()).to(value.dtype)


def difference(value: Tensor, start: Tensor) -> np.ndarray:
    """Return the float64 change that `add_change` reverses.

    A buffer may hold infinities. One that stays, as in an attention mask, gives 0. One that is replaced, as in a
    quantization observer, gives the new value.
    """
    new = _as_array(value)
    old = _as_array(start)
    base = np.where(np.isinf(old), 0, old)
    return np.subtract(new, base, out=np.zeros(old.shape), where=new != old, dtype=np.float64)


def as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def is_finite(tensor: Tensor) -> bool:
    return bool(np.isfinite(_as_array(tensor)).all())


def _count(tensors: Tensors) -> int:
    return sum(as_real(tensor).numel() for tensor in tensors.values())


def _as_array(tensor: Tensor) -> np.ndarray:
    if tensor.dtype not in (torch.float32, torch.float64, torch.int64):  # NumPy lacks some of the narrow types.
        tensor = as_real(tensor).double()
    return tensor.numpy()


def _check_shapes(given: Tensors, expected: Tensors) -> None:
    if given.keys() != expected.keys():
        name = min(given.keys() ^ expected.keys())
        raise FrameError(f"{name!r} is missing" if name in expected else f"{name[:80]!r} is not in the global model")
    for name, like in expected.items():
        if given[name].shape != like.shape:
            raise FrameError(f"{name!r} has shape {list(given[name].shape)}, not {list(like.shape)}")
        if given[name].is_complex() != like.is_complex():
            raise FrameError(f"{name!r} is {given[name].dtype}, not {like.dtype}")
