"""Virtual time, and the processes and links that live in it."""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

from paceline.errors import PacelineError
from paceline.protocol.lifecycle.supervision import Report

KILLED = -9
"""The exit code of a process that had no chance to choose one."""


class Clock:
    """Makes calls in the order of their times. All durations come from `rng`, so a seed fixes that order."""

    def __init__(self, rng: random.Random, latency_s: float) -> None:
        self.rng, self.latency_s = rng, latency_s
        self.now_s = 0.0
        self.trace: Callable[..., object] = lambda *_: None
        self._calls: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = itertools.count()

    def up_to(self, seconds: float) -> float:
        """Draw a duration. It spans two orders of magnitude, so that one activity can overtake several others."""
        return seconds * 0.01 ** self.rng.random()

    def at(self, time_s: float, call: Callable[..., object], *args: Any) -> None:
        heapq.heappush(self._calls, (time_s, next(self._numbers), call, args))

    def after(self, seconds: float, call: Callable[..., object], *args: Any) -> None:
        self.at(self.now_s + seconds, call, *args)

    def run(self, until: Callable[[], bool], limit_s: float) -> bool:
        """Make calls until the condition holds, and return whether it did within `limit_s`."""
        deadline_s = self.now_s + limit_s
        while not until():
            if not self._calls or self.now_s > deadline_s:
                return False
            self.now_s, _, call, args = heapq.heappop(self._calls)
            call(*args)
        return True


class Process:
    """Does nothing after it has exited with a `code`, and postpones everything while it is frozen."""

    def __init__(self, clock: Clock, name: str) -> None:
        self.clock, self.name = clock, name
        self.code: int | None = None
        self.on_exit: Callable[[Any], object] = lambda _: None
        self.links: list[Link] = []
        self.is_frozen = False
        self._postponed: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    def __repr__(self) -> str:
        return self.name

    @property
    def is_alive(self) -> bool:
        return self.code is None

    def call(self, call: Callable[..., object], *args: Any) -> None:
        if self.is_frozen:
            self._postponed.append((call, args))
        elif self.code is None:
            call(*args)

    def after(self, seconds: float, call: Callable[..., object], *args: Any) -> None:
        self.clock.after(seconds, self.call, call, *args)

    def every(self, seconds: float, call: Callable[[], object]) -> None:
        self.after(seconds, lambda: (call(), self.every(seconds, call)))

    def freeze(self, seconds: float) -> None:
        """Stop all threads for a while, as when a laptop sleeps."""
        self.is_frozen = True
        self.clock.after(seconds, self._thaw)

    def _thaw(self) -> None:
        postponed, self._postponed, self.is_frozen = self._postponed, [], False
        for call, args in postponed:
            self.call(call, *args)

    def exit(self, code: int) -> None:
        if self.code is None:
            self.code = code
            self.clock.trace(self, "exits with", code)
            for link in self.links:
                link.close()
            self.on_exit(self)

    def connect(self, other: Process) -> Link:
        """Return this process's end of a new link, which closes at once if the other process has exited."""
        here, there = Link(self), Link(other)
        here.other, there.other = there, here
        if not other.is_alive:
            there.close()
        return here

    def receive(self, link: Link, message: Any) -> None:
        raise NotImplementedError

    def on_closed(self, link: Link) -> None:
        raise NotImplementedError


class RunProcess(Process):
    """A server or a worker. If a launcher has started it, `report` reaches that."""

    def __init__(self, clock: Clock, name: str) -> None:
        super().__init__(clock, name)
        self.report: Callable[[Report], object] = lambda _: None
        self.error: PacelineError | None = None
        self.has_ended_itself = False

    def end(self, error: PacelineError | None) -> None:
        """Exit in order."""
        self.error, self.has_ended_itself = error, True
        self.exit(0 if error is None else error.exit_code)


class Link:
    """One end of a connection. Messages arrive in order after random delays, and the close arrives last."""

    def __init__(self, owner: Process) -> None:
        self.owner, self.other = owner, self
        self.is_closed = False
        self._arrival_s = 0.0
        owner.links.append(self)

    def send(self, message: Any) -> None:
        if not self.is_closed:
            clock = self.owner.clock
            self._arrival_s = max(self._arrival_s, clock.now_s + clock.up_to(clock.latency_s))
            clock.at(self._arrival_s, self.other.owner.call, self.other._deliver, message)

    def close(self) -> None:
        self.send(None)
        self.is_closed = True

    def drop(self) -> None:
        """Break the connection. The messages in flight are lost, and each end notices in its own time."""
        for end in self, self.other:
            if not end.is_closed:
                end.is_closed = True
                end.owner.after(end.owner.clock.up_to(5.0), end.owner.on_closed, end)

    def _deliver(self, message: Any) -> None:
        if self.is_closed:
            return
        self.owner.clock.trace(self.other.owner, "->", self.owner, "closed" if message is None else message)
        if message is None:
            self.is_closed = True
            self.owner.on_closed(self)
        else:
            self.owner.receive(self, message)
