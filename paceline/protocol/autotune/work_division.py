"""Give faster workers more of the work: a larger share of each global batch, or more local steps."""

import heapq
from collections.abc import Callable, Mapping
from statistics import median

from paceline.protocol.autotune.timings import Window
from paceline.protocol.dispatch.batch_dispatcher import MIN_SPLIT_BATCH

MIN_GAIN = 0.1
MIN_GAIN_S = 0.005
"""Work is divided anew only if that saves this share of a step's time, and this much time."""

ByRank = Mapping[int, int]


def better_shares(window: Window, sizes: ByRank, shares: ByRank) -> tuple[dict[int, int], float] | None:
    """Divide the global batch so that the slowest worker finishes soonest.

    Time is taken to be proportional to the batch size. A step's fixed cost makes a slow worker's share too large at
    first, and the next windows correct that.

    Args:
        window: Timings, which may still be those of earlier shares.
        sizes: The script's batch sizes, whose sum is kept.
        shares: The current division.

    Returns:
        The new shares and the step time that they should give, or None if they would not clearly be faster.
    """
    paces = window.paces
    rounds = [each for each in window.rounds if all(timing.examples for timing in each.values())]
    if not rounds or not all(pace.examples and pace.max_examples for pace in paces.values()):
        return None
    batches = sum(pace.examples for pace in paces.values()) / sum(sizes.values())  # in a step, with accumulation
    costs = [{rank: batches * t.compute_s / t.examples for rank, t in each.items()} for each in rounds]
    cost_s = {rank: median(each[rank] for each in costs) for rank in paces}
    limits = {rank: max(sizes[rank], shares[rank], paces[rank].max_examples / batches) for rank in paces}
    better = dict.fromkeys(sorted(paces), MIN_SPLIT_BATCH)
    finishes = sorted((cost_s[rank] * (share + 1), rank) for rank, share in better.items())
    while sum(better.values()) < sum(sizes.values()):
        _, rank = heapq.heappop(finishes)
        if better[rank] + 1 <= limits[rank]:
            better[rank] += 1
            heapq.heappush(finishes, (cost_s[rank] * (better[rank] + 1), rank))

    def step_s(cost: Mapping[int, float], division: ByRank) -> float:
        return max(cost[rank] * division[rank] for rank in cost)

    return (better, step_s(cost_s, better)) if _is_clear_gain(costs, step_s, shares, better) else None


def intervals_for(window: Window, every: int) -> dict[int, int]:
    """Return the steps that each worker can make while the slowest makes `every`."""
    return {rank: int(every * window.step_s / pace.compute_s + 0.2) for rank, pace in window.paces.items()}


def are_better_intervals(window: Window, current: ByRank, proposed: ByRank) -> bool:
    """Return whether the `proposed` steps between exchanges clearly keep the workers busier."""
    costs = [{rank: timing.compute_s / timing.steps for rank, timing in each.items()} for each in window.rounds]

    def step_s(cost: Mapping[int, float], intervals: ByRank) -> float:
        return max(cost[rank] * intervals[rank] for rank in cost) * len(cost) / sum(intervals.values())

    return _is_clear_gain(costs, step_s, current, proposed)


def _is_clear_gain(
    costs: list[dict[int, float]], step_s: Callable[[Mapping[int, float], ByRank], float], old: ByRank, new: ByRank
) -> bool:
    """The gain must hold in three quarters of the rounds, so that batches of varying length do not cause a change."""
    times = [(step_s(each, old), step_s(each, new)) for each in costs]
    return 4 * sum(before - after >= max(MIN_GAIN * before, MIN_GAIN_S) for before, after in times) >= 3 * len(times)
