"""The ordering of simulated collectives."""

import heapq
from collections.abc import Callable
from functools import partial

from paceline.simulate.allreduce_time import CollectiveQueue


class Clock:
    """Calls back in the order of time."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.calls: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, time_s: float, call: Callable[[], None]) -> None:
        heapq.heappush(self.calls, (time_s, len(self.calls), call))

    def run(self) -> None:
        while self.calls:
            self.now_s, _, call = heapq.heappop(self.calls)
            call()


def test_a_sum_waits_for_its_last_member_and_for_the_one_before() -> None:
    clock, ended = Clock(), []
    sums = CollectiveQueue("ab", lambda: clock.now_s, clock.at)
    for time_s, member, taken_s in (0.0, "a", 2.0), (0.0, "a", 10.0), (4.0, "b", 2.0), (5.0, "b", 10.0):
        done = partial(lambda who, what: ended.append((clock.now_s, who, what)), member, taken_s)
        clock.at(time_s, partial(sums.begin, member, taken_s, done))
    clock.run()
    assert ended == [(6.0, "a", 2.0), (6.0, "b", 2.0), (16.0, "a", 10.0), (16.0, "b", 10.0)]
