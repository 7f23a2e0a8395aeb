"""Turn a growing event log into the points of named series."""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from paceline.store.events import event_types as ev
from paceline.store.events.reader import LogFollower
from paceline.store.events.totals import Throughput

WINDOW_S = 1.0


class Point(NamedTuple):
    """The values of several series at one `step` of the `axis` that they share."""

    axis: str
    step: int
    time_s: float
    values: dict[str, float]


class PointReader:
    """Reads one process's events after the time `until_s`, which it advances. A resume may truncate the file."""

    def __init__(self, path: Path, until_s: float = 0.0) -> None:
        self.until_s = until_s
        self.has_failure = False
        """Whether a federation has paused or failed."""
        self.was_rolled_back = False
        self._follower = LogFollower(path)
        self._is_skipping = True
        self._window: list[ev.Update] = []
        self._throughput: Throughput | None = None

    def read(self) -> list[Point] | None:
        """Return the points of the next lines, or None if there is no new line."""
        if self._follower.restart_if_rolled_back():
            self._is_skipping = self.was_rolled_back = True
        events = self._follower.events()
        return None if events is None else [point for event in events for point in self._convert(event)]

    def _convert(self, event: ev.TypedEvent) -> Iterator[Point]:
        if self._is_skipping and event.t <= self.until_s:
            return
        self._is_skipping = False
        self.until_s = max(self.until_s, event.t)
        match event:
            case ev.Log():
                name = self._follower.path.stem
                yield Point(f"step/{name}", event.step, event.t, _numbers(f"{{}}/{name}", event.values))
            case ev.Update():
                if self._throughput:
                    self._throughput.add(event.t, event.optimizer_index, sum(event.examples))
                if event.optimizer_index == 0:  # Its versions are the axis.
                    self._window.append(event)
                    if not self._throughput or self._throughput.seconds >= WINDOW_S:
                        yield from self._close_window()
            case ev.End() | ev.Error() | ev.Resume():
                yield from self._close_window()
                self._throughput = None
            case ev.Finish():
                self.has_failure = bool(event.failure)
            case ev.Round():
                fields = {k: v for k, v in event.fields.items() if v is not None and k not in ("t", "round")}
                if event.offline is not None:
                    fields["offline"] = len(event.offline)
                if "withdrawn" in fields:  # Otherwise the tracker would keep showing the last ε.
                    fields["example_epsilon"] = None
                metrics = event.metrics if event.closed == event.round else {}  # The next attempt has the same step.
                values = _numbers("train/{}", metrics) | _numbers("round/{}", fields)
                yield Point("step/round", event.round, event.t, values)
            case ev.Evaluation():
                yield Point("step/round", event.round, event.t, _numbers("evaluation/{}", event.metrics))

    def _close_window(self) -> Iterator[Point]:
        updates = self._window
        self._window = []
        if ages := [each.staleness for update in updates for each in update.contributions]:
            values = {"run/staleness": fmean(ages)}
            if self._throughput and self._throughput.seconds:
                values["run/examples_per_s"] = self._throughput.mean()
            self._throughput = Throughput(updates[-1].t)
            yield Point("step/update", updates[-1].version, updates[-1].t, values)


def _numbers(template: str, values: Mapping[str, Any]) -> dict[str, float]:
    """Keep the numbers, and name their series. JSON stores those that are not finite as null."""
    numbers = {key: value for key, value in values.items() if isinstance(value, int | float | None)}
    return {template.format(key): math.nan if value is None else float(value) for key, value in numbers.items()}
