"""Walk nested containers of tensors: batches, and the arguments and outputs of modules."""

import copy
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

IGNORE_INDEX = -100
"""The target that PyTorch's losses skip by default."""

MAX_DEPTH = 8
"""Ends the search in objects that refer to each other."""


class Placeholder:
    """The shape and dtype of an activation whose values the receiving stage does not need."""

    def __init__(self, shape: Iterable[int], dtype: torch.dtype) -> None:
        self.shape = tuple(shape)
        self.dtype = dtype


def walk(tree: Any, *, by_key: bool = False, enters_objects: bool = False, depth: int = MAX_DEPTH) -> Iterator[Any]:
    """Yield the leaves of tuples, lists, mappings and dataclasses, without copying anything.

    Args:
        tree: The container, or a leaf.
        by_key: Visit a mapping in the order of its keys, which is the same in all processes.
        enters_objects: Also visit the attributes of other objects that have no `shape`.
        depth: The number of levels to enter, or -1 for all.
    """
    items: Iterable[Any]
    if isinstance(tree, Tensor | int | float | str | type | ModuleType) or not depth:
        yield tree
        return
    if isinstance(tree, tuple | list):
        items = tree
    elif isinstance(tree, Mapping):
        items = [tree[key] for key in sorted(tree, key=str)] if by_key else tree.values()
    elif dataclasses.is_dataclass(tree):
        items = [getattr(tree, field.name, None) for field in dataclasses.fields(tree)]
    elif enters_objects and not (hasattr(tree, "shape") or callable(tree)):
        names = [*getattr(tree, "__dict__", ()), *getattr(tree, "__slots__", ())]
        items = [getattr(tree, name, None) for name in names]
    else:
        yield tree
        return
    for item in items:
        yield from walk(item, by_key=by_key, enters_objects=enters_objects, depth=depth - 1)


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Copy tuples, lists, mappings and dataclasses, and apply `function` to everything else."""
    if isinstance(tree, tuple | list):
        items = [map_leaves(function, item) for item in tree]
        return type(tree)(*items) if hasattr(tree, "_fields") else type(tree)(items)
    if isinstance(tree, Mapping):
        mapping = copy.copy(tree) if isinstance(tree, MutableMapping) else {}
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
    return list(walk(tree, depth=-1))


def tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in leaves(tree) if isinstance(leaf, Tensor)]


def dense_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors whose elements can be read directly, in an order that is the same in all processes."""
    found = (leaf for leaf in walk(tree, by_key=True) if isinstance(leaf, Tensor))
    return [tensor for tensor in found if tensor.layout is torch.strided and not tensor.is_nested]


def first_shape(batch: Any) -> tuple[int, ...] | None:
    """Return the shape of the first non-scalar tensor or array of a batch, whatever object holds it."""
    for enters_objects in (False, True):
        for leaf in walk(batch, enters_objects=enters_objects):
            if isinstance(leaf, Tensor) and leaf.is_nested:
                return (leaf.size(0),)
            if not isinstance(leaf, type) and (shape := getattr(leaf, "shape", None)):
                return tuple(shape)
    return None


def count_examples(batch: Any, examples: int | None = None) -> int:
    """Return a batch's size: `examples` unless collation dropped some, else its first tensor's length, else 1.

    >>> count_examples({"x": torch.zeros(5, 3), "y": torch.zeros(5)})
    5
    >>> count_examples([torch.zeros(7, 4)], examples=4)  # the second dimension is the batch
    4
    """
    if (shape := first_shape(batch)) is None:
        return examples or 1
    return shape[0] if examples is None else examples if examples in shape else min(examples, shape[0])


def has_padding(batch: Any) -> bool:
    """Return whether a batch contains integer targets that PyTorch's losses ignore. It waits for the device."""
    integers = (tensor for tensor in dense_tensors(batch) if tensor.dtype in (torch.int64, torch.int32))
    return any(tensor.numel() > 0 and int(tensor.min()) == IGNORE_INDEX for tensor in integers)


def with_leaves(tree: Any, replacements: Iterable[Any]) -> Any:
    """Return a copy of `tree` with other leaves, given in the order of `leaves`."""
    remaining = iter(replacements)
    return map_leaves(lambda _: next(remaining), tree)


def differentiable(tree: Any) -> list[Tensor]:
    return [tensor for tensor in tensors(tree) if tensor.requires_grad]


def detach(tree: Any) -> Any:
    """Cut the tensors from their graph. Those that required a gradient become leaves that collect it."""
    return map_tensors(lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), tree)
