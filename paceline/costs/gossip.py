"""Cost of gossip averaging, in which each worker sends its whole model to d neighbours."""

import math

from paceline.costs.transfer import NO_TIME, rate
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds, Share, checked
from paceline.errors import JobError


@checked
def sent(payload: Bytes, neighbours: Count) -> Bytes:
    """Bytes per worker and step: d S. Source: Lian et al. 2017, arXiv 1705.09056.

    >>> sent("1 GB", 2)
    Bytes('2 GB')
    """
    return Bytes(neighbours * payload)


@checked
def time_s(payload: Bytes, neighbours: Count, link: BitsPerSecond, latency: Seconds = NO_TIME) -> Seconds:
    """a + d S/B: all neighbours at once, over one link. Source: Lian et al. 2017, arXiv 1705.09056.

    >>> time_s("1 GB", 2, "80 Gbit/s")
    Seconds('200 ms')
    """
    return Seconds((latency if neighbours else 0.0) + sent(payload, neighbours) / rate(link))


@checked
def ring_gap(workers: Count) -> Share:
    """Spectral gap of a ring with uniform weights: 1 − (1 + 2 cos(2π/n))/3 for n ≥ 4, otherwise 1. Source: the
    eigenvalues of a circulant matrix.

    >>> ring_gap(4), ring_gap(32)
    (Share('66.7%'), Share('1.3%'))
    """
    if workers < 1:
        raise JobError(f"{workers} workers", "give 1 or more")
    return Share(1 - (1 + 2 * math.cos(2 * math.pi / workers)) / 3 if workers > 3 else 1.0)
