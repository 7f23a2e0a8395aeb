"""Cost of local SGD, which synchronizes every H steps."""

import math

from paceline.costs.units import Count, Ratio, Seconds, Share, checked
from paceline.errors import JobError


@checked
def step_time(compute: Seconds, exchange: Seconds, every: Count) -> Seconds:
    """Seconds a step, when an exchange comes after `every` steps and nothing overlaps: c + x/H. Source: Stich 2019,
    arXiv 1805.09767; McMahan et al. 2017, arXiv 1602.05629.

    >>> step_time("100 ms", "400 ms", 8)
    Seconds('150 ms')
    """
    return Seconds(compute + exchange / every)


@checked
def share_of_exchange(compute: Seconds, exchange: Seconds, every: Count) -> Share:
    """The fraction of time spent on communication: x/(H c + x).

    >>> share_of_exchange("100 ms", "400 ms", 8)
    Share('33.3%')
    """
    return Share(exchange / (every * compute + exchange))


@checked
def cadence(compute: Seconds, exchange: Seconds, share: Share) -> Count:
    """The smallest H that keeps communication within `share` of the time: ⌈x (1 − q)/(q c)⌉.

    >>> cadence("100 ms", "400 ms", "10%")
    Count('36')
    """
    return Count(max(1, math.ceil(exchange * (1 - share) / (share * compute) - 1e-9)))


@checked
def waiting(workers: Count, every: Count, spread: Seconds, mean: Seconds) -> Ratio:
    """How much longer than the mean a round of H steps takes for the slowest of K workers, whose step times vary
    independently with standard deviation `spread`: 1 + σ √(2 ln K)/(μ √H), an upper bound for normal times. Variation
    averages out within a round; a worker that is always slow does not. Source: the maximal inequality for Gaussian
    variables (Boucheron, Lugosi and Massart 2013, section 2.5).

    >>> waiting(8, 1, "20 ms", "100 ms"), waiting(8, 16, "20 ms", "100 ms")
    (Ratio('1.41 ×'), Ratio('1.10 ×'))
    """
    if not mean or not every or workers < 1:
        raise JobError("mean, every or workers is 0", "give all above 0")
    return Ratio(1 + spread * math.sqrt(2 * math.log(workers)) / (mean * math.sqrt(every)))
