"""Convert measured transfer times to a link's bandwidth curve."""

import math
from collections.abc import Mapping

from paceline.costs.hardware import Spread
from paceline.plan.measure.timing import Sample, significant, spread

PAYLOADS_BYTES = (1_000, 64_000, 1_000_000, 16_000_000)


def curve(samples: Mapping[int, Sample]) -> tuple[tuple[tuple[int, float], ...], Spread]:
    """Return (payload bytes, bits per second) pairs and their spread.

    Times are clamped so that noise never makes a larger payload faster than a smaller one.

    >>> curve({1000: Sample(1e-6, 1e-6, 2e-6), 64000: Sample(0.5e-6, 1e-6, 2e-6)})[0]
    ((1000, 8000000000.0), (64000, 512000000000.0))
    """
    rates: list[tuple[int, float]] = []
    spreads: Spread = {}
    most = math.inf
    for size, sample in sorted(samples.items()):
        if rates:
            most = rates[-1][1] * size / rates[-1][0]
        rates.append((size, min(significant(8 * size / sample.median), most)))
        spreads[f"curve.{size}"] = spread(sample.rate(8 * size))
    return tuple(rates), spreads
