"""Retry measurements that CPU steal from other virtual machines has disturbed."""

import time
from collections.abc import Callable

from paceline.store.events.cpu_steal import STEAL_THRESHOLD, StealCounter

TRIES = 3
LONG_S = 30.0
"""Longer measurements are not retried."""


def least_disturbed[T](action: Callable[[], T]) -> T:
    """Run `action` up to three times while CPU steal is high, and return the result with the least steal."""
    found: list[tuple[float, T]] = []
    while len(found) < TRIES:
        began_s = time.monotonic()
        stolen = StealCounter()
        given = action()
        found.append((stolen.share(), given))
        if found[-1][0] <= STEAL_THRESHOLD or time.monotonic() - began_s > LONG_S:
            break
    return min(found, key=lambda each: each[0])[1]
