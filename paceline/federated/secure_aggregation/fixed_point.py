"""Encode weighted updates as 64-bit integers whose sum cannot overflow."""

import math
from typing import NamedTuple

import numpy as np

from paceline.errors import FrameError, JobError, PacelineError

HEADER_WORDS = 3
"""The weight, whether the client has data, and the number of saturated values. They are masked like the values."""

MIN_BITS = 20
"""The settings must leave an update of weight 1 this many bits of precision within the range."""


class WeightRangeError(PacelineError):
    """A client's weight cannot be encoded for secure aggregation."""


class Decoded(NamedTuple):
    """The sums over the clients. `contributors` counts those with a positive weight."""

    vector: np.ndarray
    weight: float
    contributors: int
    saturated: int


class FixedPoint:
    """The finest encoding in which `clients` updates fit, with values in ±`bound` and weights up to `max_weight`.

    Attributes:
        step: The resolution of a weighted value. It is a power of two, so scaling adds no rounding error.

    >>> FixedPoint(clients=20, bound=64, max_weight=1e6).step == 2**-31
    True
    """

    def __init__(self, clients: int, bound: float, max_weight: float) -> None:
        self._clients = clients
        self._bound = bound
        self._max_weight = max_weight
        self.step = _step(clients * max_weight * bound)
        self._weight_step = _step(clients * max_weight)

    def check(self) -> None:
        """Raise JobError if the range is invalid, or if a sum with `MIN_BITS` of precision could overflow."""
        if not 1e-30 <= self._bound <= 1e30:
            raise JobError(f"secure_range = {self._bound}", "give the largest change of a parameter, such as 64")
        if self._max_weight < 1:
            raise JobError(f"secure_max_weight = {self._max_weight}", "give the most examples or tokens of a client")
        if self._max_weight > (most := 2 ** (61 - MIN_BITS) // self._clients):
            what = f"{self._clients} clients with secure_max_weight = {self._max_weight:g} can overflow a 64-bit sum"
            raise JobError(what, f"give at most {most}, or sample fewer clients")

    def encode(self, vector: np.ndarray, weight: float, bounded: int) -> tuple[np.ndarray, int]:
        """Return the words of a finite vector, and the number of values that saturated. Raises WeightRangeError.

        The first `bounded` values saturate at the bound. The others, such as step counts and variances, may also use
        the room that the weight leaves. Rounding is toward zero, so a clipped update stays within its norm.
        """
        if weight and not (least := min(1, self._weight_step * 2**MIN_BITS)) <= weight <= self._max_weight:
            what = f"this client's weight is {weight:g}, but secure aggregation takes {least:g} to {self._max_weight:g}"
            raise WeightRangeError(what, "set secure_max_weight to the most examples or tokens of a client")
        values = vector * weight
        saturated = 0
        for part, factor in ((values[:bounded], weight), (values[bounded:], self._max_weight)):
            limit = self._bound * factor
            saturated += int(np.count_nonzero(np.abs(part) > limit))
            part.clip(-limit, limit, out=part)
        values /= self.step
        header = [weight / self._weight_step, weight > 0, saturated]
        return np.concatenate([header, values], dtype=np.int64, casting="unsafe"), saturated

    def decode(self, words: np.ndarray) -> Decoded:
        """Decode a sum of encoded updates. Raises FrameError if its header is impossible."""
        weight, contributors, saturated = words[:HEADER_WORDS].tolist()
        weight *= self._weight_step
        if not (0 <= weight <= contributors * self._max_weight and contributors <= self._clients and saturated >= 0):
            raise FrameError(f"the sum has an impossible weight of {weight:g} from {contributors} clients")
        return Decoded(words[HEADER_WORDS:] * self.step, weight, contributors, saturated)


def _step(largest: float) -> float:
    """Return the smallest power of two in whose units `largest` is below 2**62, which leaves one bit to spare."""
    return math.ldexp(1, math.frexp(largest)[1] - 62)
