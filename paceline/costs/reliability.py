"""Failure rates, checkpoint intervals and the time lost to both."""

import math

from paceline.costs.units import Count, Number, Seconds, Share, checked
from paceline.errors import JobError


@checked
def mean_time_between(mtbf: Seconds, machines: Count) -> Seconds:
    """MTBF of a job that stops when any of n independent machines fails: MTBF/n.

    >>> mean_time_between("3000 d", 1024)
    Seconds('2.93 d')
    """
    return Seconds(mtbf / machines)


@checked
def survival(mtbf: Seconds, machines: Count, time: Seconds) -> Share:
    """The probability that no machine fails in `time`: exp(−n t/MTBF), for exponential times between failures.

    >>> survival("1000 d", 100, "10 d")
    Share('36.8%')
    """
    return Share(math.exp(-time / mean_time_between(mtbf, machines)))


@checked
def expected_failures(mtbf: Seconds, machines: Count, time: Seconds) -> Number:
    """n t/MTBF.

    >>> expected_failures("1000 d", 100, "54 d")
    Number('5.4')
    """
    return Number(time / mean_time_between(mtbf, machines))


@checked
def checkpoint_interval(write: Seconds, mtbf: Seconds, machines: Count) -> Seconds:
    """About the best time between checkpoints: √(2 δ M), with M the job's own mean time between failures. Source: Young
    1974; good while δ is far below M.

    >>> checkpoint_interval("60 s", "1000 d", 100)
    Seconds('2.828 h')
    """
    return Seconds(math.sqrt(2 * write * mean_time_between(mtbf, machines)))


@checked
def daly_interval(write: Seconds, mtbf: Seconds, machines: Count) -> Seconds:
    """Higher-order interval: √(2 δ M) (1 + √(δ/(2M))/3 + δ/(18 M)) − δ if δ < 2 M, else M. Source: Daly 2006.

    >>> daly_interval("60 s", "1000 d", 100)
    Seconds('2.817 h')
    """
    whole = mean_time_between(mtbf, machines)
    if write >= 2 * whole:
        return whole
    part = write / (2 * whole)
    return Seconds(math.sqrt(2 * write * whole) * (1 + math.sqrt(part) / 3 + part / 9) - write)


@checked
def lost_share(interval: Seconds, write: Seconds, restart: Seconds, mtbf: Seconds, machines: Count) -> Share:
    """The fraction of time lost to checkpoints, redone work and restarts, to first order: min(1, δ/τ + (τ/2 + R)/M).
    Source: Young 1974.

    >>> lost_share("2.828 h", "60 s", "10 min", "1000 d", 100)
    Share('1.2%')
    """
    if not interval:
        raise JobError("interval = 0 s", "give a time above 0")
    whole = mean_time_between(mtbf, machines)
    return Share(min(1.0, write / interval + (interval / 2 + restart) / whole if whole else 1.0))
