"""Nested containers of tensors: batches, and the arguments and outputs of modules."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Iterable, MutableMapping
from typing import Any

import torch
from torch import Tensor


class Placeholder:
    """The shape and dtype of an activation whose values the receiving stage does not need."""

    def __init__(self, shape: Iterable[int], dtype: torch.dtype) -> None:
        self.shape, self.dtype = tuple(shape), dtype


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Copy tuples, lists, mappings and dataclasses, and apply `function` to everything else."""
    if isinstance(tree, tuple | list):
        items = [map_leaves(function, item) for item in tree]
        return type(tree)(*items) if hasattr(tree, "_fields") else type(tree)(items)
    if isinstance(tree, MutableMapping):
        mapping = copy.copy(tree)
        for key, item in list(tree.items()):
            mapping[key] = map_leaves(function, item)
        return mapping
    if dataclasses.is_dataclass(tree) and not isinstance(tree, type):
        record = copy.copy(tree)
        for field in dataclasses.fields(tree):
            object.__setattr__(record, field.name, map_leaves(function, getattr(tree, field.name, None)))
        return record
    return function(tree)


def map_tensors(function: Callable[[Tensor], Any], tree: Any) -> Any:
    return map_leaves(lambda leaf: function(leaf) if isinstance(leaf, Tensor) else leaf, tree)


def leaves(tree: Any) -> list[Any]:
    found: list[Any] = []
    map_leaves(found.append, tree)
    return found


def tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in leaves(tree) if isinstance(leaf, Tensor)]


def with_leaves(tree: Any, replacements: Iterable[Any]) -> Any:
    """Return a copy of `tree` with other leaves, given in the order of `leaves`."""
    remaining = iter(replacements)
    return map_leaves(lambda _: next(remaining), tree)


def differentiable(tree: Any) -> list[Tensor]:
    return [tensor for tensor in tensors(tree) if tensor.requires_grad]


def detach(tree: Any) -> Any:
    """Cut the tensors from their graph. Those that required a gradient become leaves that collect it."""
    return map_tensors(lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), tree)
