"""Divide consecutive blocks into stages so that they fit in memory, and the slowest stage is as fast as possible."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple


class Room(NamedTuple):
    """By rank: the bytes that each block would need there, and the bytes that are left for blocks."""

    sizes: Sequence[Sequence[float]]
    free: Sequence[float]


def best_cuts(
    costs: Sequence[float], stages: int, fixed: Sequence[float], slowdowns: Sequence[float], rooms: Sequence[Room] = ()
) -> tuple[int, ...]:
    """Return the first block of each stage after the first. Stages go to the ranks in turn, and none is empty.

    Args:
        costs: Each block's time on a rank whose slowdown is 1.
        stages: The number of stages, a multiple of the number of ranks.
        fixed: Each rank's time outside the blocks.
        slowdowns: Each rank's time for a block that costs 1.
        rooms: The memory limits to try, in order. If none can be met, the cuts exceed the last by the least.

    >>> best_cuts([1] * 6, 2, fixed=[0, 0], slowdowns=[1, 2])
    (4,)
    >>> best_cuts([1] * 6, 2, [0, 0], [1, 2], [Room([[10] * 6] * 2, free=[25, 100])])
    (2,)
    """
    ranks, sums = len(fixed), [0.0, *accumulate(costs)]
    for room in rooms or [Room([[0.0] * len(costs)] * ranks, [0.0] * ranks)]:
        held = [[0.0, *accumulate(sizes)] for sizes in room.sizes]
        # By the number of blocks placed: the bytes that do not fit, the longest time, the sum of squared times to
        # break ties, and the stages' starts.
        best: dict[int, tuple[float, float, float, tuple[int, ...]]] = {0: (0.0, 0.0, 0.0, ())}
        for stage in range(stages):
            rank, previous, best = stage % ranks, best, {}
            for start, (excess, longest, squares, starts) in previous.items():
                for end in range(start + 1, len(sums)):
                    time = (sums[end] - sums[start]) * slowdowns[rank] + fixed[rank] * ranks / stages
                    over = max(0.0, held[rank][end] - held[rank][start] - room.free[rank] * ranks / stages)
                    option = excess + over, max(longest, time), squares + time**2, (*starts, start)
                    best[end] = min(option, best.get(end, option))
        if not best[len(costs)][0]:
            break
    return best[len(costs)][3][1:]


def longest_time(
    costs: Sequence[float], cuts: Sequence[int], fixed: Sequence[float], slowdowns: Sequence[float]
) -> float:
    """Return the busiest rank's time for one micro-batch. The arguments are those of `best_cuts`."""
    return max(_totals([[cost * slowdown for cost in costs] for slowdown in slowdowns], cuts, fixed))


def overflow_bytes(cuts: Sequence[int], room: Room) -> list[float]:
    """Return by how much each rank exceeds its memory. A negative amount is left over."""
    return _totals(room.sizes, cuts, [-free for free in room.free])


def _totals(amounts: Sequence[Sequence[float]], cuts: Sequence[int], initial: Sequence[float]) -> list[float]:
    totals = list(initial)
    for stage, (start, end) in enumerate(pairwise([0, *cuts, len(amounts[0])])):
        totals[stage % len(totals)] += sum(amounts[stage % len(totals)][start:end])
    return totals
