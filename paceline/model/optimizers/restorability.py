"""Predict whether `snapshot.restore` could load an optimizer's state into a newly built one."""

from collections.abc import Hashable, Iterator

from torch.optim import Optimizer

from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.snapshot import Node, outline, tensor_subclass

Place = tuple[Hashable, ...]
"""The keys and indices that lead from an optimizer to a value."""


class FreshOptimizer:
    """Remembers the objects that an optimizer has before its first step. A snapshot can only fill existing ones."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._nested_count = len(custom.nested(optimizer))
        self._objects = set(_needed_objects(optimizer))

    def find_obstacle(self) -> str:
        """Return why the optimizer's present state cannot be restored, or "" if it can."""
        name = type(self._optimizer).__name__
        if len(custom.nested(self._optimizer)) != self._nested_count:
            return f"{name} has created an inner optimizer after prepare()"
        for place, kind in _needed_objects(self._optimizer):
            if not place or (place, kind) not in self._objects:
                return f"the state of {name} has gained a {kind}, which cannot be restored without pickling"
        return ""


def _needed_objects(optimizer: Optimizer) -> Iterator[tuple[Place, str]]:
    """Yield the place and class of each object that must exist before a restore. One without a place never does."""
    for index, space in enumerate(outline(optimizer)):
        yield from _in_attributes(space, (index,))


def _in_attributes(nodes: dict[str, Node], place: Place) -> Iterator[tuple[Place, str]]:
    for name, node in nodes.items():
        if node[0] != "keep":  # A restore leaves such an attribute as it is.
            yield from _in_node(node, (*place, name))


def _in_node(node: Node, place: Place) -> Iterator[tuple[Place, str]]:
    match node:
        case ["keep", kind]:
            yield place, kind
        case ["object", kind, attributes]:
            yield place, kind
            yield from _in_attributes(attributes, place)
        case ["subclass", kind, module, parts]:
            if tensor_subclass(kind, module) is None:
                yield (), kind
            yield from (((), inner) for _, inner in _in_node(parts, ()))
        case ["sequence", _, items, _]:
            for index, item in enumerate(items):
                yield from _in_node(item, (*place, index))
        case ["dict", pairs]:
            for key, item in pairs:
                yield from (((), inner) for _, inner in _in_node(key, ()))
                yield from _in_node(item, (*place, repr(key)))
