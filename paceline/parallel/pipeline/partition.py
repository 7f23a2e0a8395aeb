"""Divide consecutive blocks into stages so that the slowest stage is as fast as possible."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise


def best_cuts(
    costs: Sequence[float], stages: int, fixed: Sequence[float], slowdowns: Sequence[float]
) -> tuple[int, ...]:
    """Return the first block of each stage after the first. Stages go to the ranks in turn, and none is empty.

    Args:
        costs: Each block's time on a rank whose slowdown is 1.
        stages: The number of stages, a multiple of the number of ranks.
        fixed: Each rank's time outside the blocks.
        slowdowns: Each rank's time for a block that costs 1.

    >>> best_cuts([1] * 6, 2, fixed=[0, 0], slowdowns=[1, 2])
    (4,)
    """
    sums = [0.0, *accumulate(costs)]
    # By the number of blocks placed: the longest time, the sum of squared times to break ties, and the stages' starts.
    best: dict[int, tuple[float, float, tuple[int, ...]]] = {0: (0.0, 0.0, ())}
    for stage in range(stages):
        rank, previous, best = stage % len(fixed), best, {}
        for start, (longest, squares, starts) in previous.items():
            for end in range(start + 1, len(sums)):
                time = (sums[end] - sums[start]) * slowdowns[rank] + fixed[rank] * len(fixed) / stages
                option = max(longest, time), squares + time**2, (*starts, start)
                best[end] = min(option, best.get(end, option))
    return best[len(costs)][2][1:]


def longest_time(
    costs: Sequence[float], cuts: Sequence[int], fixed: Sequence[float], slowdowns: Sequence[float]
) -> float:
    """Return the busiest rank's time for one micro-batch. The arguments are those of `best_cuts`."""
    times = list(fixed)
    for stage, (start, end) in enumerate(pairwise([0, *cuts, len(costs)])):
        times[stage % len(times)] += sum(costs[start:end]) * slowdowns[stage % len(times)]
    return max(times)
