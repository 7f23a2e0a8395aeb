"""The cost of stragglers, from order statistics of worker step times."""

import math
from typing import Literal

from paceline.costs.units import Count, Ratio, Seconds, checked
from paceline.errors import JobError

Law = Literal["exponential", "normal", "uniform"]


@checked
def expected_kth(workers: Count, k: Count, least: Seconds, spread: Seconds, law: Law = "exponential") -> Seconds:
    """The expected time until `k` of n independent workers finish, as in a quorum that cancels late workers.

    Exponential: least + spread (H_n − H_{n−k}). Uniform: least + spread k/(n + 1). Normal: mean `least` and standard
    deviation `spread`, by integration. Source: David and Nagaraja 2003; Lee et al. 2018, arXiv 1512.02673.

    >>> expected_kth(4, 4, "0 s", "12 s"), expected_kth(4, 3, "0 s", "12 s")
    (Seconds('25 s'), Seconds('13 s'))
    """
    n = int(workers)
    if not 1 <= k <= n:
        raise JobError(f"{k} of {workers} workers", "give k from 1 to the number of workers")
    if law == "exponential":
        return Seconds(least + spread * (_harmonic(n) - _harmonic(n - int(k))))
    if law == "uniform":
        return Seconds(least + spread * k / (n + 1))
    return Seconds(max(0.0, least + spread * _normal_score(n, int(k))))


def _harmonic(n: int) -> float:
    """1 + 1/2 + … + 1/n; beyond a thousand terms by Euler's expansion, within 10⁻¹⁴."""
    if n <= 1000:
        return sum(1 / i for i in range(1, n + 1))
    return math.log(n) + 0.5772156649015329 + 1 / (2 * n) - 1 / (12 * n * n)


def _normal_score(n: int, k: int) -> float:
    """Integrate the density Φᵏ⁻¹ (1 − Φ)ⁿ⁻ᵏ φ for the mean of the k-th smallest of n standard normals."""
    from statistics import NormalDist

    if 2 * k > n + 1:
        return -_normal_score(n, n + 1 - k)
    normal = NormalDist()
    part = k / (n + 1)
    centre = normal.inv_cdf(part)
    width = math.sqrt(part * (1 - part) / (n + 2)) / normal.pdf(centre)
    logs = {}
    for i in range(-2000, 2001):
        x = centre + width * i / 50
        if 0 < (low := math.erfc(-x / math.sqrt(2)) / 2) < 1:
            logs[x] = (k - 1) * math.log(low) + (n - k) * math.log1p(-low) - x * x / 2
    highest = max(logs.values())
    weights = {x: math.exp(value - highest) for x, value in logs.items()}
    return sum(x * weight for x, weight in weights.items()) / sum(weights.values())


@checked
def slowdown(workers: Count, least: Seconds, spread: Seconds, law: Law = "exponential") -> Ratio:
    """Synchronous step time relative to one worker's mean.

    >>> slowdown(16, "8 s", "2 s")
    Ratio('1.48 ×')
    """
    mean = least + (spread if law == "exponential" else spread / 2 if law == "uniform" else 0.0)
    return Ratio(expected_kth(workers, workers, least, spread, law) / mean)


@checked
def with_one_slow(slow: Ratio, workers: Count, policy: Literal["bsp", "quorum", "asp"] = "bsp") -> Ratio:
    """Relative throughput when one of n workers is f = `slow` times slower: 1/f for bsp, (n − 1)/n for a quorum of n −
    1, and (n − 1 + 1/f)/n for asp.

    >>> with_one_slow(5, 4), with_one_slow(5, 4, "asp")
    (Ratio('0.20 ×'), Ratio('0.80 ×'))
    """
    if slow < 1 or workers < 1:
        raise JobError(f"one of {workers} workers {slow} slower", "give 1 or more workers, and a factor of 1 or more")
    n = float(workers)
    return Ratio({"bsp": 1 / slow, "quorum": (n - 1) / n, "asp": (n - 1 + 1 / slow) / n}[policy])
