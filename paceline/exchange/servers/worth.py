"""Whether it is worth coding what a worker gives: dense tensors are faster on a fast path."""

from __future__ import annotations

from paceline.costs import codecs as costs
from paceline.costs.units import BitsPerSecond, Bytes, Seconds

CODING_S_PER_BYTE = 1.2e-9
"""About what a core takes to make 8 bits of each number, and another to read them."""

LEAST_BYTES = 100_000
"""Below this size, latency matters more than bandwidth."""


def worth(nbytes: int, seconds: float) -> tuple[bool, str]:
    """Whether 8 bits a number pay on a path that has carried so many bytes in so long; and why."""
    if nbytes < LEAST_BYTES:
        return False, f"the model is small, with {Bytes(nbytes)}"
    whole, rate = Bytes(nbytes), BitsPerSecond(8 * nbytes / max(seconds, 1e-9))
    border = costs.break_even(whole, Bytes(nbytes / 4), Seconds(nbytes * CODING_S_PER_BYTE))
    pays = rate < border
    return pays, f"the path to the servers carries {rate}, and coding pays below {border}"
