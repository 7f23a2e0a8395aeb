"""Turn a growing event log into the points of named series."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from paceline.artifacts.events.event_log import Event

BATCH_LINES = 2000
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
        """Whether a federation finished because its clients failed."""
        self._path = path
        self._offset, self._last_line, self._is_skipping = 0, b"", True
        self._window: list[Event] = []
        self._window_start_s: float | None = None

    def read(self) -> list[Point] | None:
        """Return the points of the next lines, or None if there is no new line."""
        with self._path.open("rb") as file:
            file.seek(self._offset - len(self._last_line))
            if file.read(len(self._last_line)) != self._last_line:
                self._offset, self._last_line, self._is_skipping = file.seek(0), b"", True
            start, points = self._offset, list[Point]()
            for line in islice(file, BATCH_LINES):
                if not line.endswith(b"\n"):
                    break
                self._offset, self._last_line = self._offset + len(line), line
                try:
                    points += self._convert(msgspec.json.decode(line, type=Event))
                except (msgspec.DecodeError, LookupError, TypeError):  # A killed process leaves a partial line.
                    continue
        return points if self._offset > start else None

    def _convert(self, event: Event) -> Iterator[Point]:
        name, time_s = self._path.stem, event["t"]
        if self._is_skipping and time_s <= self.until_s:
            return
        self._is_skipping, self.until_s = False, max(self.until_s, time_s)
        match event["kind"]:
            case "log":
                values = {f"{key}/{name}": value for key, value in _numbers(event["values"]).items()}
                yield Point(f"step/{name}", event["step"], time_s, values)
            case "update" if "parts" in event and not event.get("part"):
                self._window.append(event)
                if self._window_start_s is None or time_s - self._window_start_s >= WINDOW_S:
                    yield from self._close_window()
            case "end" | "error" | "resume":
                yield from self._close_window()
                self._window_start_s = None
            case "finish":
                self.has_failure = bool(event.get("failure"))
            case "round" | "evaluation" as kind:
                prefix = "train" if kind == "round" else kind
                values = {f"{prefix}/{key}": value for key, value in _numbers(event.get("metrics") or {}).items()}
                if kind == "round":
                    fields = {key: value for key, value in event.items() if value is not None}
                    values |= {f"round/{k}": v for k, v in _numbers(fields).items() if k not in ("t", "round")}
                yield Point("step/round", event["round"], time_s, values)

    def _close_window(self) -> Iterator[Point]:
        updates, self._window = self._window, []
        if parts := [part for update in updates for part in update["parts"]]:
            start_s, end_s = self._window_start_s, updates[-1]["t"]
            values = {"run/staleness": sum(staleness for *_, staleness in parts) / len(parts)}
            if start_s is not None and end_s > start_s:
                values["run/examples_per_s"] = sum(weight for _, _, weight, _ in parts) / (end_s - start_s)
            self._window_start_s = end_s
            yield Point("step/update", updates[-1]["version"], end_s, values)


def _numbers(values: Mapping[str, Any]) -> dict[str, float]:
    """Keep the numbers. JSON stores those that are not finite as null."""
    return {k: math.nan if v is None else float(v) for k, v in values.items() if isinstance(v, int | float | None)}
