"""Partition identical items or a chain of layers so that the slowest device finishes as early as possible."""

import bisect
import heapq
import math
from collections.abc import Callable, Sequence
from itertools import pairwise

Span = Callable[[int, int], float]
"""Maps a layer range (start, end) to one stage's time for it."""


def split_items(
    pieces: int,
    seconds: Sequence[float],
    own: Sequence[float] | None = None,
    fits: Callable[[int, int], bool] = lambda device, count: True,
) -> tuple[int, ...] | None:
    """Return the optimal item count for each device, or None if the items do not fit.

    A device takes `seconds` per item plus `own` fixed time, and `fits(device, count)` checks its memory. Starting from
    the fractional optimum, each item goes to the device that would finish it first. Later devices win ties.

    >>> split_items(10, [1.0, 1.0, 3.0])
    (4, 5, 1)
    """
    own = own or [0.0] * len(seconds)
    even_s = pieces / sum(1 / each for each in seconds)
    given = [max(0, int((even_s - busy) / each)) for each, busy in zip(seconds, own, strict=True)]
    for device, count in enumerate(given):
        if not fits(device, count):
            too_many = bisect.bisect_left(range(count), True, key=lambda n: not fits(device, n))
            if not too_many:
                return None
            given[device] = too_many - 1
    queue = [(own[i] + (given[i] + 1) * each, -i) for i, each in enumerate(seconds)]
    heapq.heapify(queue)
    left = pieces - sum(given)
    while left and queue:
        done_s, i = heapq.heappop(queue)
        if fits(-i, given[-i] + 1):
            given[-i] += 1
            left -= 1
            heapq.heappush(queue, (done_s + seconds[-i], i))
    return None if left else tuple(given)


def split_chain(
    layers: int, stages: Sequence[Span], fits: Callable[[int, int, int], bool] = lambda stage, start, end: True
) -> tuple[int, ...] | None:
    """Return the optimal layer count (at least one) for each stage, or None if no split satisfies `fits`.

    This solves the linear partition problem in O(stages x layers²) (Skiena 2008, The Algorithm Design Manual, 8.5). It
    assumes that prepending a layer never makes a stage faster or smaller.

    >>> seconds = [1, 1, 1, 3, 2]
    >>> split_chain(5, [lambda start, end: sum(seconds[start:end])] * 3)
    (3, 1, 1)
    """
    best = [0.0] + [math.inf] * layers
    begins = list[list[int]]()
    for stage, span in enumerate(stages):
        left = len(stages) - stage - 1
        now = [math.inf] * (layers + 1)
        begin = [0] * (layers + 1)
        for end in range(stage + 1, layers - left + 1) if left else (layers,):
            for start in range(end - 1, stage - 1, -1):
                seconds = span(start, end)
                if seconds >= now[end]:
                    break
                slowest = max(best[start], seconds)
                if slowest < now[end]:
                    if not fits(stage, start, end):
                        break
                    now[end] = slowest
                    begin[end] = start
        best = now
        begins.append(begin)
    if best[layers] == math.inf:
        return None
    ends = [layers]
    for begin in reversed(begins):
        ends.append(begin[ends[-1]])
    return tuple(end - start for start, end in pairwise(reversed(ends)))
