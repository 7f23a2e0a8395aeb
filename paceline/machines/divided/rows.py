"""Tensors of the whole batch, of which each machine has computed some rows.

The rows are joined when other code first uses them. A body that takes another's output or gradient needs only its own.
"""

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.model import trees
from paceline.split.sharing.lazy_tensor import LazyTensor, UnknownShape, Values, detached, meta, with_values

_parts = weakref.WeakKeyDictionary[Values, tuple[Tensor, int, list[int]]]()
"""This machine's rows, their dimension, and each machine's number of them."""


def joined_later(values: Values, own: Tensor, dim: int, sizes: Sequence[int]) -> Tensor:
    """Return the tensor that `values` fetches."""
    _parts[values] = own, dim, list(sizes)
    return LazyTensor(values, meta([*own.shape[:dim], sum(sizes), *own.shape[dim + 1 :]], own.dtype), own.device)


def is_divided(tensor: Any) -> bool:
    """Return whether this is such a tensor, and nothing has joined it."""
    is_lazy = isinstance(tensor, LazyTensor) and tensor.geometry is tensor.base
    return is_lazy and tensor.elements.local is None and tensor.elements in _parts


def own_rows(tensor: Tensor, dim: int, sizes: Sequence[int], rank: int) -> Tensor:
    """Return this machine's rows without a graph. All machines call this, because it may have to join the tensor."""
    if isinstance(tensor, LazyTensor) and is_divided(tensor) and _parts[tensor.elements][1:] == (dim, list(sizes)):
        return _parts[tensor.elements][0]
    return plain(tensor).split(list(sizes), dim)[rank]


def plain(tensor: Tensor) -> Tensor:
    """Return a tensor's values without a graph. All machines call this."""
    tensor = with_values(tensor) if isinstance(tensor, UnknownShape) else tensor
    return tensor.local() if isinstance(tensor, LazyTensor) else tensor.detach()


def for_trial(batch: Any) -> Any:
    """Return a batch of plain tensors. The real pass still finds its inputs divided."""

    def values(tensor: Tensor) -> Tensor:
        return tensor.elements.get() if isinstance(tensor, LazyTensor) and is_divided(tensor) else plain(tensor)

    return trees.map_tensors(values, batch)


def without_graph(batch: Any) -> Any:
    """Return a batch of leaves that keeps no pass alive. It joins nothing."""
    return trees.map_tensors(lambda each: detached(each).requires_grad_() if each.requires_grad else each, batch)


def join(parts: Sequence[Tensor | None], sizes: Sequence[int]) -> Tensor | None:
    """Return the gradient of an input from the machines' rows."""
    if not (found := [each for each in parts if each is not None]):
        return None
    pairs = zip(parts, sizes, strict=True)
    return torch.cat([found[0].new_zeros(size, *found[0].shape[1:]) if x is None else x for x, size in pairs])
