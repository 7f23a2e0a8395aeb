"""Reduce events to curves of a size that a chart can show, over time and over steps."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from paceline.monitor.watch.snapshot import Points
from paceline.store.events import event_types as ev

BINS = 100
ALIGNED_STEPS = 2

Column = Sequence[float | None] | NDArray[np.float64]


class Axes:
    """Converts Unix times to the two horizontal axes. `steps` has each worker's steps, or a sample of them."""

    def __init__(self, steps: Mapping[int, list[ev.Step]], resumes: list[ev.Resume], now_s: float) -> None:
        self._start_s = min((each[0].t - each[0].seconds for each in steps.values() if each), default=now_s)
        self._pauses = [(max(self._start_s, e.t - e.pause_s), e.t) for e in resumes]
        self._times = [0.0]
        self._counts = [0]
        for e in sorted((e for each in steps.values() for e in each), key=lambda e: e.t):
            if e.step >= self._counts[-1]:
                self._times.append(self.seconds(e.t))
                self._counts.append(e.step + 1)
        self._aligned = {rank for rank, each in steps.items() if self._is_aligned(each[:1] + each[-1:])}

    def _is_aligned(self, steps: list[ev.Step]) -> bool:
        return all(abs(e.step + 1 - self.step(self.seconds(e.t))) <= ALIGNED_STEPS for e in steps)

    def seconds(self, time_s: float) -> float:
        """Return the time since the first step, without the downtime before resumes."""
        at_s = time_s - self._start_s
        for from_s, until_s in self._pauses:
            at_s -= max(0.0, min(time_s, until_s) - from_s)
        return max(0.0, at_s)

    def step(self, seconds: float) -> float:
        """Return the highest number of steps that any worker had made after so many `seconds`."""
        after = bisect_left(self._times, seconds)
        if after in (0, len(self._times)):
            return self._counts[after and -1]
        from_s, until_s = self._times[after - 1 : after + 1]
        low, high = self._counts[after - 1 : after + 1]
        return low + int((high - low) * ((seconds - from_s) / (until_s - from_s)))

    def of_worker(self, rank: int, time_s: float, step: int) -> tuple[float, float]:
        """Return an event's seconds and step. A worker that has made fewer steps than others is placed by the time."""
        seconds = self.seconds(time_s)
        return seconds, step if rank in self._aligned else self.step(seconds)

    def by_step(self, points: Points) -> Points:
        """Convert a curve over seconds."""
        return averaged([(self.step(seconds), y) for seconds, y in points])


def averaged(points: Points) -> Points:
    """Average the points within equal intervals of x."""
    return binned([x for x, _ in points], [y for _, y in points])


def binned(xs: Column, ys: Column) -> Points:
    """Like `averaged`, for separate coordinates. Values that are None or not finite are left out.

    >>> binned([1, 1, 2, 3], [1e308, 1e308, None, 5])
    [(1.0, 1e+308), (3.0, 5.0)]
    """
    x = np.array(xs, float)
    y = np.array(ys, float)
    x = x[np.isfinite(y)]
    y = y[np.isfinite(y)]
    if not len(x):
        return []
    bins: NDArray[np.int64] = (BINS * (x - x.min()) / (np.ptp(x) or 1)).astype(int)
    counts = np.bincount(bins)
    used = counts > 0
    means = np.bincount(bins, y / counts[bins])[used].clip(y.min(), y.max())  # A sum could overflow.
    return list(zip((np.bincount(bins, x)[used] / counts[used]).round(6).tolist(), means.tolist(), strict=True))


def mean(values: Sequence[float]) -> float:
    """Return the mean, also of values that are huge or not finite. That of equal values is exact."""
    return values[0] if len(set(values)) == 1 else sum(value / len(values) for value in values)


def slopes(totals: Points) -> Points:
    """Return the rate of a counter over intervals of several points. An interval with a reset is left out.

    >>> slopes([(0, 0), (1, 10), (2, 20)])
    [(2, 10.0)]
    """
    if len(totals) < 2:
        return []
    count = min(BINS, len(totals) // 5 or 1)
    low = totals[0][0]
    high = totals[-1][0]
    edges = {bisect_left(totals, low + (high - low) * i / count, key=lambda p: p[0]) for i in range(count)}
    kept = [totals[i] for i in sorted(edges) if i < len(totals) - 1] + totals[-1:]
    return [(x1, (y1 - y0) / (x1 - x0)) for (x0, y0), (x1, y1) in pairwise(kept) if x1 > x0 and y1 >= y0]
