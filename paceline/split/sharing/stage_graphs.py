"""Reject a loss that uses a tensor from inside a pipeline stage, because the other ranks' losses lack that term.

A probe cannot know which of the tensors that a model keeps the loss will use. Autograd numbers its nodes in the order
of their creation, so the numbers show whether the script's graph leads into a stage's own.
"""

import bisect
import contextlib
from collections.abc import Iterator
from typing import Any

from torch import Tensor

from paceline.model import trees
from paceline.split.sharing.dataflow import side_channel_error
from paceline.split.sharing.delays import count_nodes, walk_graph
from paceline.utils.torch_private import DisableTorchFunctionSubclass, sequence_number_of


class StageGraphs:
    """The parts of the autograd graph that only this rank has built in this step."""

    def __init__(self) -> None:
        self._ranges: list[tuple[int, int, str]] = []
        """The number of each part's first node, the number after its last, and the name of its code."""

    @contextlib.contextmanager
    def building(self, name: str) -> Iterator[None]:
        """Surround code that only this rank runs."""
        start = count_nodes()
        yield
        if (end := count_nodes()) > start:
            self._ranges.append((start, end, name))

    def clear(self) -> None:
        self._ranges.clear()

    def check(self, roots: Any) -> None:
        """Raise ModelError if the script's backward pass from these tensors would enter one of the parts."""
        if not self._ranges:
            return
        with DisableTorchFunctionSubclass():  # An output that has not arrived must not be awaited.
            nodes = [each.grad_fn for each in trees.leaves(roots) if isinstance(each, Tensor)]
        for node in walk_graph(nodes):
            number = sequence_number_of(node)
            index = bisect.bisect_right(self._ranges, number, key=lambda each: each[0]) - 1
            if index >= 0 and number < self._ranges[index][1] and not _is_cast_weight(node):
                raise side_channel_error(self._ranges[index][2])


def _is_cast_weight(node: Any) -> bool:
    """Autocast gives later code the copy of a weight that it has made for a stage."""
    return bool(node.name() == "ToCopyBackward0" and hasattr(node.next_functions[0][0], "variable"))
