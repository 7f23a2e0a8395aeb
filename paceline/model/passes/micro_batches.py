"""Divide a batch into micro-batches along the first dimension of its tensors."""

import dataclasses
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model import trees
from paceline.utils.torch_private import version_or_zero


@dataclass(eq=False)
class Workload:
    """A call of the model in the plain loop, or of a loss function under `worker.backward`."""

    function: Callable[[Any], Any]
    batch: Any
    is_loss: bool = False
    weight: Callable[[Any], Any] | None = None
    parts: list[slice] = field(default_factory=list)
    """The rows of each micro-batch, once the ranks have agreed on their number."""
    seed: int = 0

    def weigh(self, batched: Collection[int], rows: slice) -> float:
        """Return the number of examples or tokens that a micro-batch's loss is a mean of."""
        if self.weight is None:
            return rows.stop - rows.start
        weight = float(self.weight(take_rows(self.batch, batched, rows)))
        if not 0 <= weight < math.inf:
            raise ScriptError(f"the weight of a micro-batch is {weight}", "return a finite count, 0 or more")
        return weight


def count_rows(batch: Any) -> int:
    """Return the length of the batch's first tensor, or 1 if it has none."""
    return next((len(tensor) for tensor in trees.tensors(batch) if tensor.ndim), 1)


def batched_leaves(batch: Any) -> list[int]:
    """Return the positions of the leaves that may have one row per example."""
    rows = count_rows(batch)
    leaves = trees.leaves(batch)
    return [index for index, leaf in enumerate(leaves) if isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,)]


def batched_choices(batch: Any) -> list[list[int]]:
    """Return `batched_leaves`, and then that list without each input that may have the batch's length by chance."""
    batched = batched_leaves(batch)
    return [batched, *([index for index in batched if index != whole] for whole in batched[1:])]


def divide(rows: int, count: int) -> list[slice]:
    """Return `count` consecutive ranges of nearly equal size.

    >>> [(part.start, part.stop) for part in divide(5, 3)]
    [(0, 2), (2, 4), (4, 5)]
    """
    return [slice(*ends) for ends in pairwise(-(-rows * index // count) for index in range(count + 1))]


def sizes_of(parts: Iterable[slice]) -> list[int]:
    """Return the number of rows in each range."""
    return [each.stop - each.start for each in parts]


def take_rows(batch: Any, batched: Collection[int], rows: slice) -> Any:
    """Return a micro-batch. It is a copy, because the model may change its inputs and runs on them repeatedly."""
    leaves = enumerate(trees.leaves(batch))
    return trees.with_leaves(batch, (leaf[rows].clone() if index in batched else leaf for index, leaf in leaves))


def versions_of(batch: Any) -> list[int]:
    """Return a value that changes with every write to one of the batch's tensors."""
    return list(map(version_or_zero, trees.tensors(batch)))


def batched_inputs(batch: Any, batched: Collection[int]) -> list[Any]:
    """Return the leaves that have one row per example."""
    return [leaf for index, leaf in enumerate(trees.leaves(batch)) if index in batched]


def continue_backward(batch: Any, detached: Any) -> None:
    """Pass the gradients of a batch's detached copy on to the graph that has produced the batch."""
    pairs = zip(trees.differentiable(batch), trees.differentiable(detached), strict=True)
    if upstream := [(tensor, leaf.grad) for tensor, leaf in pairs if leaf.grad is not None]:
        torch.autograd.backward([tensor for tensor, _ in upstream], [gradient for _, gradient in upstream])


def signature(batch: Any) -> object:
    """Describe the properties of a batch that usually select a path through the model: keys, flags and types."""
    if isinstance(batch, Mapping):
        # Transformers also takes the indices of the hidden states to return.
        return tuple(
            (key, repr(item) if key == "output_hidden_states" else signature(item)) for key, item in batch.items()
        )
    if isinstance(batch, tuple | list):
        return (str, len(batch)) if all(isinstance(item, str) for item in batch) else tuple(map(signature, batch))
    if dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        return signature(trees.leaves(batch))
    if isinstance(batch, Tensor):
        return Tensor, batch.ndim
    return batch if isinstance(batch, bool | Enum) or (isinstance(batch, str) and batch.isidentifier()) else type(batch)
