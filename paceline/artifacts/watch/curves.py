"""Reduce events to curves of a size that a chart can show."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from itertools import pairwise
from statistics import fmean

from paceline.artifacts.watch.snapshot import Points

BINS = 100


def averaged(points: Points) -> Points:
    """Average the points within equal intervals of x."""
    if not points:
        return []
    low, high = min(points)[0], max(points)[0]
    bins: defaultdict[int, Points] = defaultdict(list)
    for point in points:
        bins[int(BINS * (point[0] - low) / (high - low or 1))].append(point)
    return [(fmean([x for x, _ in b]), sum(y / len(b) for _, y in b)) for _, b in sorted(bins.items())]


def slopes(totals: Points) -> Points:
    """Return the rate of a counter over intervals of several points. An interval with a reset is left out.

    >>> slopes([(0, 0), (1, 10), (2, 20)])
    [(2, 10.0)]
    """
    if len(totals) < 2:
        return []
    count, low, high = min(BINS, len(totals) // 5 or 1), totals[0][0], totals[-1][0]
    edges = {bisect_left(totals, low + (high - low) * i / count, key=lambda p: p[0]) for i in range(count)}
    kept = [totals[i] for i in sorted(edges) if i < len(totals) - 1] + totals[-1:]
    return [(x1, (y1 - y0) / (x1 - x0)) for (x0, y0), (x1, y1) in pairwise(kept) if x1 > x0 and y1 >= y0]
