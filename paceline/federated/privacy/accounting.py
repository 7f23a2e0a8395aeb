"""Compute ε with dp-accounting.

Every bound here holds between two runs that differ in one client's or example's contribution being replaced by zero.
Releases with different sampling therefore compose.
"""

import functools
import logging
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from paceline.errors import JobError


class Release(NamedTuple):
    """One noisy sum over a secret sample: a Poisson sample at `rate`, or that exact share of `population`."""

    noise_multiplier: float
    rate: float = 1.0
    population: int = 0


UNPROTECTED = Release(0.0)


class Ledger:
    """An immutable count of releases. `rows` is its stored form."""

    def __init__(self, rows: Iterable[Sequence[Any]] = ()) -> None:
        self._counts: Counter[Release] = Counter()
        for *release, count in rows:
            self._counts[Release(*release)] += count
        self.rows = [[*release, count] for release, count in self._counts.items()]

    def plus(self, counts: Mapping[Release, int]) -> Ledger:
        return Ledger(self.rows + [[*release, count] for release, count in counts.items()])

    def epsilon(self, delta: float) -> float:
        """Return the Rényi DP bound for all releases together. It is infinite if one had no noise."""
        if not all(release.noise_multiplier > 0 for release in self._counts):
            return math.inf
        if not self._counts:
            return 0.0
        rdp = library().rdp
        total = sum(count * _divergences(release) for release, count in self._counts.items())
        return float(rdp.compute_epsilon(rdp.RdpAccountant().orders, total, delta)[0])


def epsilon(
    noise_multiplier: float, rate: float, steps: int, delta: float = 1e-5, accountant: Literal["rdp", "pld"] = "rdp"
) -> float:
    """Compute the ε of a run with Poisson sampling, to choose its noise beforehand.

    Args:
        noise_multiplier: The noise's standard deviation divided by the clipping norm.
        rate: The probability that a client or example is sampled. 1 gives no credit for sampling.
        steps: The number of rounds, or of a site's optimizer steps in all rounds.
        delta: The δ of the guarantee.
        accountant: Runs use "rdp". "pld" gives a tighter bound for the same run, and is slower.

    Returns:
        An upper bound on ε.

    Raises:
        JobError: A value is out of range, or dp-accounting is not installed.

    >>> round(epsilon(1.0, rate=0.1, steps=100), 3)
    7.904
    """
    for name, value, is_valid, expected in (
        ("noise_multiplier", noise_multiplier, 0 <= noise_multiplier < math.inf, "a finite number of at least 0"),
        ("rate", rate, 0 < rate <= 1, "a number above 0, and at most 1"),
        ("steps", steps, steps >= 1 and steps % 1 == 0, "a whole number of at least 1"),
        ("delta", delta, 0 < delta < 1, "a number between 0 and 1"),
        ("accountant", accountant, accountant in ("rdp", "pld"), '"rdp" or "pld"'),
    ):
        if not is_valid:
            raise JobError(f"{name} = {value!r}", f"give {expected}")
    release = Release(noise_multiplier, rate)
    if accountant == "pld":
        return float(library().pld.PLDAccountant().compose(_event(release), int(steps)).get_epsilon(delta))
    return Ledger().plus({release: steps}).epsilon(delta)


@functools.cache
def library() -> Any:
    """Import dp-accounting. Raises JobError if it is missing."""
    try:
        import dp_accounting
    except ImportError:
        raise JobError(
            "differential privacy needs dp-accounting", "pip install '.[privacy]' in paceline's clone"
        ) from None
    # It warns about each Rényi order that it leaves out, although the bound stays valid.
    logging.getLogger("absl").addFilter(lambda record: "_compute_log_a_frac" not in str(record.msg))
    return dp_accounting


def _event(release: Release) -> Any:
    dp = library()
    multiplier, rate, population = release
    if population:  # A client in a fixed cohort displaces another, which moves the sum by up to twice the norm.
        noise = dp.GaussianDpEvent(multiplier / 2)
        return dp.SampledWithoutReplacementDpEvent(population, round(rate * population), noise)
    return dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(multiplier))


@functools.lru_cache(maxsize=4096)
def _divergences(release: Release) -> np.ndarray:
    """Return the Rényi divergence at each order. This is the slow part, and composition only adds the results."""
    relations = library().NeighboringRelation
    relation = relations.REPLACE_ONE if release.population else relations.ADD_OR_REMOVE_ONE
    try:
        found = library().rdp.RdpAccountant(neighboring_relation=relation).compose(_event(release)).rdp
    except ArithmeticError, ValueError:
        what = f"cannot compute ε for noise_multiplier = {release.noise_multiplier}"
        raise JobError(what, "give a value closer to 1") from None
    return np.where(found >= 0, found, np.inf)  # The library would turn a numerical failure into ε = 0.
