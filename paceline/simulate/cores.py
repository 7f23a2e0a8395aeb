"""Simulate threads that compete for the CPU cores of one host."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field


def relative_speed(wanted: int, cores: int, together: float) -> float:
    """Return each thread's speed, relative to running alone, while `wanted` cores are in demand."""
    used = min(wanted, cores)
    slowing = (1 - together) * (used - 1) / (cores - 1) if cores > 1 and used > 1 else 0.0
    return (1 - slowing) * min(1.0, cores / max(1, wanted))


@dataclass(slots=True)
class _Work:
    """A task that takes `alone_s` on an idle host, uses `wants` cores, and ends by calling `then`."""

    alone_s: float
    together: float
    wants: int
    then: Callable[[], None]


@dataclass(slots=True)
class _Thread:
    """A queue of tasks, and the time that the first one still needs."""

    work: deque[_Work] = field(default_factory=deque)
    left_s: float = 0.0


class CoreScheduler:
    """Processor sharing (Kleinrock 1967), with contention for caches and memory.

    A task runs at the fraction `together` of its speed when all cores are busy. With `n` cores in demand its speed is

        (1 - (1 - together) * (min(n, cores) - 1) / (cores - 1)) * min(1, cores / n)

    `now` and `at` are the driver's clock and timer. `submitted_s` is the total work of each thread.
    """

    def __init__(self, cores: int, now: Callable[[], float], at: Callable[[float, Callable[[], None]], None]) -> None:
        self._cores = cores
        self._now = now
        self._at = at
        self._threads: dict[Hashable, _Thread] = {}
        self._busy: dict[Hashable, _Thread] = {}
        self._last_s = 0.0
        self._turn = 0
        self.submitted_s: defaultdict[Hashable, float] = defaultdict(float)

    def run(
        self, thread: Hashable, work_s: float, then: Callable[[], None], together: float = 1.0, wants: int = 1
    ) -> None:
        """Queue `work_s` seconds of work on a thread, and call `then` when it is done."""
        self.submitted_s[thread] += work_s
        doing = self._threads.setdefault(thread, _Thread())
        doing.work.append(_Work(work_s, together, wants, then))
        if len(doing.work) == 1:
            self._advance()
            doing.left_s = work_s
            self._busy[thread] = doing
            self._schedule_next()

    def _speeds(self) -> list[tuple[_Thread, float]]:
        wanted = sum(thread.work[0].wants for thread in self._busy.values())
        return [(t, relative_speed(wanted, self._cores, t.work[0].together)) for t in self._busy.values()]

    def _advance(self) -> None:
        now_s = self._now()
        if now_s > self._last_s:
            for thread, speed in self._speeds():
                thread.left_s -= (now_s - self._last_s) * speed
        self._last_s = now_s

    def _schedule_next(self) -> None:
        """Set a timer for the next task to finish."""
        self._turn += 1
        if self._busy:
            turn = self._turn
            next_s = max(0.0, min(thread.left_s / speed for thread, speed in self._speeds()))
            self._at(self._now() + next_s, lambda: self._ended(turn))

    def _ended(self, turn: int) -> None:
        if turn != self._turn:
            return  # a newer timer has replaced this one
        self._advance()
        least_s = max(0.0, min(thread.left_s for thread in self._busy.values()))
        through = [key for key, thread in self._busy.items() if thread.left_s <= least_s + 1e-12]
        calls = []
        for key in through:
            thread = self._busy[key]
            calls.append(thread.work.popleft().then)
            if thread.work:
                thread.left_s = thread.work[0].alone_s
            else:
                del self._busy[key]
        self._schedule_next()
        for call in calls:
            call()
