"""Arrange ranks in a tree by host, for hierarchical reduction."""

from collections.abc import Iterable
from itertools import zip_longest

from paceline.links.collectives.hierarchical import Tree


def by_host(hosts: Iterable[str]) -> list[list[int]]:
    """Group the ranks, given the host of each.

    >>> by_host(["a", "b", "a", "b"])
    [[0, 2], [1, 3]]
    """
    groups: dict[str, list[int]] = {}
    for rank, host in enumerate(hosts):
        groups.setdefault(host, []).append(rank)
    return list(groups.values())


def widths(tree: Tree) -> list[int]:
    """Return the largest fan-out at each level, outermost first.

    >>> widths([[0, 1, 2], [3]])
    [2, 3]
    """
    if isinstance(tree, int):
        return []
    below = zip_longest(*map(widths, tree), fillvalue=1)
    return [len(tree), *map(max, below)]
