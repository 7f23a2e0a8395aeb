"""Compute a run's smoothed loss curve from the logs of all workers."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path

from paceline.artifacts.events.event_log import Event, paths, stream
from paceline.artifacts.report.downsampling import Downsampled
from paceline.artifacts.report.summary import training_start_s

WINDOW = 20
"""The span of the exponential moving average, in logged values of all workers."""


@dataclass(frozen=True)
class Curve:
    """Parallel lists of training time, examples applied, smoothed loss and bytes `sent`. `not_finite` counts the
    omitted NaN and infinite losses. `metrics` maps other logged keys to (seconds, value) pairs."""

    seconds: list[float] = field(default_factory=list)
    examples: list[float] = field(default_factory=list)
    loss: list[float] = field(default_factory=list)
    not_finite: int = 0
    metrics: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    sent: list[float] = field(default_factory=list)
    logged: int = 0
    """The number of finite losses that were logged."""


def curve(folder: Path, window: float = WINDOW) -> Curve:
    """Merge all workers' finite losses in time order, downsampling long runs."""
    files = paths(folder)
    start_s = training_start_s(files)
    if start_s is None:
        return Curve()
    logs = heapq.merge(
        *(_worker_events(name, path) for name, path in files.items() if name.startswith("worker-")), key=itemgetter(0)
    )
    updates = stream(files["server-0"], "update") if "server-0" in files else iter(())
    points = Downsampled[tuple[float, float, float, float]]()
    metrics: defaultdict[str, Downsampled[tuple[float, float]]] = defaultdict(Downsampled)
    mean = weight = 0.0
    applied = defaultdict[int, float](float, {0: 0.0})  # by optimizer group, so that examples count once
    sent = SentBytes()
    not_finite = logged = 0
    keep = 1 - 1 / window
    update = next(updates, None)
    for _, name, event in logs:
        if event["kind"] == "step":
            sent.add(name, event.get("bytes_out", 0))
            continue
        while update is not None and update["t"] <= event["t"]:
            applied[update.get("part", 0)] += sum(part[2] for part in update["parts"])
            update = next(updates, None)
        seconds = event["t"] - start_s
        for key, value in event["values"].items():
            if value is None:  # JSON has null for a value that is not finite
                not_finite += key == "loss"
            elif key == "loss":
                logged += 1
                mean, weight = keep * mean + (1 - keep) * value, keep * weight + (1 - keep)
                points.add((seconds, max(applied.values()), mean / weight, sent.total))
            else:
                metrics[key].add((seconds, value))
    seconds_, examples, losses, sents = ([point[column] for point in points] for column in range(4))
    found = {name: list(values) for name, values in metrics.items()}
    return Curve(seconds_, examples, losses, not_finite, found, sents, logged)


class SentBytes:
    """Sums the workers' cumulative byte counters, which reset when a worker restarts."""

    def __init__(self) -> None:
        self.total = 0
        self._last = defaultdict[str, int](int)

    def add(self, name: str, so_far: int) -> None:
        before, self._last[name] = self._last[name], so_far
        self.total += so_far - before if so_far >= before else so_far


def _worker_events(name: str, path: Path) -> Iterator[tuple[float, str, Event]]:
    return ((event["t"], name, event) for event in stream(path, "log", "step"))


def time_to(found: Curve, target: float) -> float | None:
    """Seconds until the smoothed loss is at or below `target`; None when it never is.

    >>> time_to(Curve([1.0, 2.0, 3.0], [8, 16, 24], [0.9, 0.4, 0.5]), 0.5)
    2.0
    """
    return next((s for s, loss in zip(found.seconds, found.loss, strict=True) if loss <= target), None)


def next_update_s(folder: Path, seconds: float) -> float:
    """Return the training time of the first update from `seconds` on, or `seconds` if none follows."""
    files = paths(folder)
    start_s = training_start_s(files) or 0.0
    times = (event["t"] - start_s for event in stream(files["server-0"], "update"))
    return next((each for each in times if each >= seconds), seconds)
