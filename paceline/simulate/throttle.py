"""Simulate the transport's per-connection bandwidth limit, including the resolution of its timers."""

from __future__ import annotations

import math
from dataclasses import dataclass

BURST_BYTES = 64 << 10

SPIN_S = 100e-6
TICK_S = 1e-3
"""The event loop spins for `SPIN_S`, then sleeps in whole milliseconds, as `epoll` does."""


@dataclass(slots=True)
class ThrottledLink:
    """Sends bursts at `bits_per_s`, with one extra burst after idling. Timers fire `late_s` late, which delays only the
    last burst of a transfer."""

    bits_per_s: float
    late_s: float = 0.0
    free_s: float = float("-inf")
    last_s: float = 0.0

    def departure_s(self, now_s: float, nbytes: int) -> float:
        """Queue `nbytes` and return the time at which the last byte is sent."""
        burst_s = BURST_BYTES * 8 / self.bits_per_s
        at_s = max(now_s, self.last_s)
        begins_s = max(self.free_s, at_s - burst_s)
        self.free_s = begins_s + nbytes * 8 / self.bits_per_s
        before_last = (nbytes - 1) // BURST_BYTES * BURST_BYTES if nbytes else 0
        wait_s = begins_s + before_last * 8 / self.bits_per_s - at_s
        if wait_s > 0:
            at_s += _sleep_s(wait_s) + (self.late_s if wait_s > SPIN_S else 0.0)
        self.last_s = at_s
        return at_s


def _sleep_s(wait_s: float) -> float:
    return wait_s if wait_s <= SPIN_S else SPIN_S + math.ceil((wait_s - SPIN_S) / TICK_S - 1e-9) * TICK_S
