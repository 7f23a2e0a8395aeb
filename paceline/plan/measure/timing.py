"""Repeat a measurement within a time budget and summarize it by percentiles."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

AT_LEAST = 3


@dataclass(frozen=True)
class Sample:
    """The median, 10th and 90th percentile of a figure that was measured repeatedly."""

    median: float
    low: float
    high: float

    def scaled(self, factor: float) -> Sample:
        return Sample(self.median * factor, self.low * factor, self.high * factor)

    def rate(self, work: float) -> Sample:
        """Convert times to `work` per second, which swaps the percentiles."""
        return Sample(work / self.median, work / self.high, work / self.low)


def summarise(values: Sequence[float]) -> Sample:
    """The median and the spread of one or more values.

    >>> summarise([3.0, 1.0, 2.0])
    Sample(median=2.0, low=1.2, high=2.8)
    """
    return Sample(*np.percentile(values, (50, 10, 90)).tolist())


def timed(action: Callable[[], object]) -> float:
    """Seconds that one call takes; never 0."""
    began_s = time.perf_counter()
    action()
    return max(time.perf_counter() - began_s, 1e-9)


def repeat(action: Callable[[], float], budget_s: float) -> Sample:
    """Sample `action` until `budget_s` has passed and there are `AT_LEAST` samples."""
    until_s = time.perf_counter() + budget_s
    values: list[float] = []
    while len(values) < AT_LEAST or time.perf_counter() < until_s:
        values.append(action())
    return summarise(values)


def significant(value: float) -> float:
    """Round to four significant digits.

    >>> significant(123456789.0), significant(0.000123456)
    (123500000.0, 0.0001235)
    """
    return float(f"{value:.4g}")


def spread(sample: Sample) -> tuple[float, float]:
    """The 10th and the 90th percentile, as a profile keeps them."""
    return significant(sample.low), significant(sample.high)
