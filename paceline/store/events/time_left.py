"""Estimate a run's progress and the time left, for the live display and `paceline watch`."""

import contextlib
from collections import deque
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct

from paceline.store.events import event_types as ev
from paceline.store.events.reader import CHUNK_BYTES, LogFollower

WINDOW_S = 600.0
"""The speed is a mean over this time, so that it includes evaluations and checkpoints."""


class Estimate(Struct):
    """A loop's progress. The first three fields are those of `Position`.

    Attributes:
        scope: What `ratio` and `seconds_left` refer to: "run", or the current "epoch" if their number is unknown.
        ratio: The completed share, or None if no length is known.
        seconds_left: It is None until the speed is known, and while the run does not train.
    """

    unit: str
    number: int
    total: int
    scope: str
    ratio: float | None
    seconds_left: float | None = None

    def __str__(self) -> str:
        """Return a phrase for a status line.

        >>> print(Estimate("step", 1200, 4000, "run", 0.3, 4000), Estimate("epoch", 2, 0, "epoch", 0.5, 45), sep="\\n")
        step 1,200 of 4,000, 30%, 1 h 7 min left
        epoch 2, 50% of this epoch, 45 s left in this epoch
        """
        return ", ".join(self.phrases())

    def phrases(self) -> list[str]:
        """Return the position, and then the percentage and the time left as far as they are known."""
        found = [f"{self.unit} {self.number:,}" + (f" of {self.total:,}" if self.total else "")]
        if self.ratio is not None:  # It is rounded down, so that only the end is 100%.
            found.append(f"{int(100 * self.ratio + 1e-9)}%" + " of this epoch" * (self.scope == "epoch"))
        if self.seconds_left is not None:
            found.append(f"{rounded_duration(self.seconds_left)} left" + " in this epoch" * (self.scope == "epoch"))
        return found


class LoopClock:
    """Times the positions of one process's loop."""

    def __init__(self) -> None:
        self.position: ev.Position | None = None
        self.at_s = 0.0
        self._advances = deque[tuple[float, float]]()
        """The recent times at which `done` grew, with its values."""

    def add(self, event: ev.TypedEvent) -> None:
        """Take the process's next event. A new process may have another speed, so it is timed afresh."""
        if isinstance(event, ev.Start | ev.Resume):
            self._advances.clear()
        elif isinstance(event, ev.Step | ev.Progress) and event.position is not None:
            self.advance(event.t, event.position, is_first=isinstance(event, ev.Step) and not event.step)

    def advance(self, at_s: float, position: ev.Position, is_first: bool = False) -> None:
        """Record a position. One without a `share` can be timed only if it `is_first` in the run."""
        before = self.position
        advances = self._advances
        if before is not None and (_loop(before) != _loop(position) or position.number < before.number):
            advances.clear()  # Another loop has begun.
        self.position = position
        self.at_s = at_s
        if (position.share is not None or is_first) and (not advances or position.done > advances[-1][1]):
            if len(advances) > 2 and advances[-1][0] - advances[-2][0] < 1:
                advances.pop()  # One a second is enough.
            advances.append((at_s, position.done))
        while len(advances) > 2 and advances[1][0] < at_s - WINDOW_S:
            advances.popleft()

    def estimate(self) -> Estimate | None:
        """Return the progress at the last event, or None if no position has been logged."""
        if (position := self.position) is None:
            return None
        scope, ratio = ("run", position.done / position.total) if position.total else ("epoch", position.share)
        found = Estimate(position.unit, position.number, position.total, scope, ratio and min(ratio, 1.0))
        if ratio is not None and len(self._advances) > 1:
            from_s, before = self._advances[0]
            until_s, done = self._advances[-1]
            unit_s = (until_s - from_s) / (done - before)
            unseen_s = min(self.at_s - until_s, unit_s) if position.share is None else 0.0
            found.seconds_left = max(0.0, ((position.total or position.number) - done) * unit_s - unseen_s)
        return found


def estimate_run(training: Iterable[LoopClock], others: Iterable[LoopClock] = ()) -> Estimate | None:
    """Combine the clocks of the workers that are `training`. Without any, the `others` give only the last position.

    Workers that share an epoch end it together. If each counts for itself, the run ends with the slowest.
    """
    timed = [(clock, position) for clock in training if (position := clock.position)]
    if not (clocks := timed or [(clock, position) for clock in others if (position := clock.position)]):
        return None
    _, newest = max(clocks, key=lambda pair: pair[0].at_s)
    ordered = sorted((pair for pair in clocks if _loop(pair[1]) == _loop(newest)), key=lambda pair: pair[1].done)
    is_foremost = newest.is_common or not timed
    found = [each for clock, _ in ordered[:: -1 if is_foremost else 1] if (each := clock.estimate())]
    times_s = [each.seconds_left for each in found if timed and each.seconds_left is not None]
    found[0].seconds_left = max(times_s[:1] if is_foremost or not newest.total else times_s, default=None)
    return found[0]


def seconds_left_in(log: Path) -> float | None:
    """Return the run's remaining time by the latest events of a worker's log, or None if they do not tell."""
    clock = LoopClock()
    with contextlib.suppress(OSError):
        for event in LogFollower(log, max(0, log.stat().st_size - CHUNK_BYTES)).events() or ():
            clock.add(event)
    found = clock.estimate()
    return found.seconds_left if found is not None and found.scope == "run" else None


def _loop(position: ev.Position) -> tuple[str, int]:
    return position.unit, position.total


def rounded_duration(seconds: float) -> str:
    if (minutes := round(seconds / 60)) < 2:
        return f"{seconds:.0f} s"
    if (hours := round(seconds / 3600)) >= 48:
        return f"{hours // 24:,} d {hours % 24} h"
    return f"{minutes // 60} h {minutes % 60} min" if minutes >= 60 else f"{minutes} min"
