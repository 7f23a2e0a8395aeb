"""The duration and ordering of simulated collectives."""

import math
from collections import deque
from collections.abc import Callable, Collection, Hashable

from paceline.costs import collectives as costs
from paceline.costs.units import BitsPerSecond, Bytes, Count, Seconds
from paceline.links.collectives import LinkCost, pick


def collective_time_s(nbytes: int, members: int, bits_per_s: float, latency_s: float, copies: bool = False) -> float:
    """Return the time of an all-reduce of `nbytes`, or of a broadcast with `copies`. Bandwidth may be infinite.

    >>> collective_time_s(10**9, 2, 80e9, 0.5)
    1.1
    """
    endless = math.isinf(bits_per_s)
    link = LinkCost(BitsPerSecond(1 if endless else bits_per_s), Seconds(latency_s))
    payload = Bytes(0 if endless else nbytes)
    if copies:
        return float(costs.broadcast(payload, Count(members), link.rate, link.latency))
    return float(pick([members], payload, [link]).seconds)


class CollectiveQueue:
    """Runs a group's collectives in order, each once all members have entered it. `now` and `at` are the driver's."""

    def __init__(
        self,
        members: Collection[Hashable],
        now: Callable[[], float],
        at: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self._begun: dict[Hashable, deque[Callable[[], None]]] = {member: deque() for member in members}
        self._now = now
        self._at = at
        self._free_s = 0.0

    def begin(self, member: Hashable, seconds: float, then: Callable[[], None]) -> None:
        """Enter a member into its next collective, and call `then` when that completes."""
        self._begun[member].append(then)
        if all(self._begun.values()):
            self._free_s = max(self._now(), self._free_s) + seconds
            for begun in self._begun.values():
                self._at(self._free_s, begun.popleft())
