"""Hierarchical reduce-scatter: reduce locally first, so that only sums cross the links between hosts."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Protocol

from paceline.links.collectives.ring import ring
from paceline.links.collectives.schedule import Rounds, in_parallel, split_points

Tree = int | Sequence["Tree"]
"""A rank or a nested list of ranks, such as hosts of ranks."""


class ReduceScatter(Protocol):
    """A flat algorithm such as `ring`, in which the rank at position p ends with the sum of segment p."""

    def __call__(self, group: Sequence[int], rank: int, start: int, stop: int) -> Rounds: ...


def hierarchical(tree: Tree, rank: int, start: int, stop: int, levels: Sequence[ReduceScatter] = ()) -> Rounds:
    """Reduce-scatter within each subtree, then between the ranks that own the same segment.

    Each of h subtrees sends (h − 1)/h of the elements, from all its ranks in parallel. Subtrees may differ in size.
    `levels` gives the algorithm for each level, outermost first, and defaults to rings. Source: Mikami et al. 2018,
    arXiv 1811.05233, 2D-torus all-reduce.

    >>> hierarchical([[0, 1], [2, 3]], 0, 0, 8) == ring([0, 1], 0, 0, 8) + ring([0, 2], 0, 0, 4)
    True
    """
    return _reduce_scatter(tree, rank, start, stop, tuple(levels))[0]


Owners = list[tuple[int, int]]
"""The start of each segment, and the rank that holds its sum."""


def _reduce_scatter(
    tree: Tree, rank: int, start: int, stop: int, levels: tuple[ReduceScatter, ...]
) -> tuple[Rounds, Owners]:
    """Return the rounds of `rank` (none if it is outside the tree) and the resulting segment owners."""
    if isinstance(tree, int):
        return (), [(start, tree)]
    within = [_reduce_scatter(child, rank, start, stop, levels[1:]) for child in tree]
    between = levels[0] if levels else ring
    rounds: list[Rounds] = []
    owners: Owners = []
    for first, last in pairwise(sorted({stop, *(begin for _, parts in within for begin, _ in parts)})):
        leaders = [parts[bisect_right(parts, first, key=itemgetter(0)) - 1][1] for _, parts in within]
        if rank in leaders:
            rounds.append(between(leaders, rank, first, last))
        owners += zip(split_points(first, last, len(leaders)), leaders, strict=False)
    return sum((done for done, _ in within), ()) + in_parallel(rounds), owners
