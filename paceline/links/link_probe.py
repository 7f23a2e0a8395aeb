"""Measure a link's round trip and bandwidth by timing echoes of growing size."""

import os
import time
from collections.abc import Callable, Sequence

PINGS = 3

ENOUGH_S = 0.15
"""Messages grow until an echo takes this much longer than an empty one, which keeps the probe short on a slow link."""

SLOW_START_ROUND_TRIPS = 10
LONG_S = 0.6
"""An echo that exceeds both by itself was not held up by TCP's congestion window, and is not repeated."""


def probe_link(
    echo: Callable[[bytes], object],
    sizes: Sequence[int],
    clock: Callable[[], float] = time.perf_counter,
    near_s: float = ENOUGH_S,
) -> tuple[float, float]:
    """Return the bytes per second in one direction, and the round trip in seconds.

    Args:
        echo: Sends a payload, which is never empty, and returns when the peer has sent it back.
        sizes: The payloads' sizes in ascending order. The last one bounds the traffic.
        clock: Returns the time in seconds.
        near_s: Replaces `ENOUGH_S` on a link whose window opens within this time.
    """

    def echo_s(nbytes: int) -> float:
        payload = os.urandom(nbytes)  # random, because a tunnel may compress
        began_s = clock()
        echo(payload)
        return clock() - began_s

    round_trip_s = min(echo_s(1) for _ in range(PINGS))
    enough_s = min(ENOUGH_S, max(near_s, SLOW_START_ROUND_TRIPS * round_trip_s))
    for nbytes in sizes:
        extra_s = echo_s(nbytes) - round_trip_s
        is_final = extra_s >= enough_s or nbytes == sizes[-1]
        # The first message of a size waits for the window to open, and later ones do not.
        if is_final and extra_s < LONG_S + SLOW_START_ROUND_TRIPS * round_trip_s:
            extra_s = min(extra_s, echo_s(nbytes) - round_trip_s)
        if extra_s >= enough_s:
            break
    return 2 * nbytes / max(extra_s, 1e-6), round_trip_s
