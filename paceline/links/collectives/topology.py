"""Arrange ranks in a tree by host and rack, for ring order and hierarchical reduction."""

from collections.abc import Mapping, Sequence
from itertools import chain, zip_longest

from paceline.links.collectives.hierarchical import Tree


def by_location(places: Mapping[int, Sequence[str]]) -> Tree:
    """Group ranks by locations such as ("rack 1", "host a"). The result does not depend on the mapping's order.

    >>> by_location({0: ("a",), 1: ("b",), 2: ("a",), 3: ("b",)})
    [[0, 2], [1, 3]]
    >>> by_location({0: ("rack", "a"), 1: ("rack", "a")})
    [[[0, 1]]]
    """
    groups: dict[str | int, dict[int, Sequence[str]]] = {}
    for rank in sorted(places):
        name = places[rank][0] if places[rank] else rank
        groups.setdefault(name, {})[rank] = places[rank][1:]
    return [name if isinstance(name, int) else by_location(group) for name, group in groups.items()]


def ring_order(tree: Tree) -> list[int]:
    """Flatten the tree. A ring in this order enters and leaves each subtree only once.

    >>> ring_order([[0, 2], [1, 3]])
    [0, 2, 1, 3]
    """
    return [tree] if isinstance(tree, int) else list(chain.from_iterable(map(ring_order, tree)))


def widths(tree: Tree) -> list[int]:
    """Return the largest fan-out at each level, outermost first.

    >>> widths([[0, 1, 2], [3]])
    [2, 3]
    """
    if isinstance(tree, int):
        return []
    below = zip_longest(*map(widths, tree), fillvalue=1)
    return [len(tree), *map(max, below)]
