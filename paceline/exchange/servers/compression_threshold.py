"""Decide for `codec = "auto"` whether a link is slow enough for compression to save time."""

from __future__ import annotations

from paceline.costs import codecs as costs
from paceline.costs.units import BitsPerSecond, Bytes, Seconds

CODING_S_PER_BYTE = 1.2e-9
"""The approximate CPU time for 8-bit quantization plus decoding."""

MIN_BYTES = 100_000
"""Below this size, latency matters more than bandwidth."""


def should_compress(nbytes: int, seconds: float) -> tuple[bool, str]:
    """Return whether 8-bit compression helps on a link that carries `nbytes` in `seconds`, and the reason."""
    if nbytes < MIN_BYTES:
        return False, f"the model is small, with {Bytes(nbytes)}"
    whole, rate = Bytes(nbytes), BitsPerSecond(8 * nbytes / max(seconds, 1e-9))
    border = costs.break_even(whole, Bytes(nbytes / 4), Seconds(nbytes * CODING_S_PER_BYTE))
    pays = rate < border
    return pays, f"the bandwidth to the servers is {rate}, and compression helps below {border}"
