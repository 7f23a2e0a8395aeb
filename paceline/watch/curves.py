"""The loss of a run against time, examples and bytes, over all its workers."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path

from paceline.watch.events import Event, paths, stream
from paceline.watch.summary import began_s
from paceline.watch.thinned import Thinned

WINDOW = 20
"""The smoothed loss is an exponential average over about so many logged values of all workers."""


@dataclass(frozen=True)
class Curve:
    """Lists of one length: seconds since training began, examples applied by then, the smoothed loss, and the bytes
    that all workers have `sent`.
    `not_finite` counts the logged losses that were not finite and are left out. `metrics` are other values that were
    logged: name to a list of (seconds, value)."""

    seconds: list[float] = field(default_factory=list)
    examples: list[float] = field(default_factory=list)
    loss: list[float] = field(default_factory=list)
    not_finite: int = 0
    metrics: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    sent: list[float] = field(default_factory=list)
    logged: int = 0
    """The number of finite losses that were logged."""


def curve(folder: Path, window: float = WINDOW) -> Curve:
    """Merge the logged losses of all workers in the order of time. Values that are not finite are left out; of a long
    series, evenly spread ones are kept, and the last."""
    files = paths(folder)
    start_s = began_s(files)
    if start_s is None:
        return Curve()
    logs = heapq.merge(
        *(_of(name, path) for name, path in files.items() if name.startswith("worker-")), key=itemgetter(0)
    )
    updates = stream(files["server-0"], "update") if "server-0" in files else iter(())
    points = Thinned[tuple[float, float, float, float]]()
    metrics: defaultdict[str, Thinned[tuple[float, float]]] = defaultdict(Thinned)
    mean = weight = 0.0
    applied = defaultdict[int, float](float, {0: 0.0})  # by part: what several optimizers step on counts once
    sent = Sent()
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


class Sent:
    """Adds up what processes say that they have sent so far; one that was started anew counts from 0."""

    def __init__(self) -> None:
        self.total = 0
        self._last = defaultdict[str, int](int)

    def add(self, name: str, so_far: int) -> None:
        before, self._last[name] = self._last[name], so_far
        self.total += so_far - before if so_far >= before else so_far


def _of(name: str, path: Path) -> Iterator[tuple[float, str, Event]]:
    """What a worker has logged, and its steps, with their time."""
    return ((event["t"], name, event) for event in stream(path, "log", "step"))


def time_to(found: Curve, target: float) -> float | None:
    """Seconds until the smoothed loss is at or below `target`; None when it never is.

    >>> time_to(Curve([1.0, 2.0, 3.0], [8, 16, 24], [0.9, 0.4, 0.5]), 0.5)
    2.0
    """
    return next((s for s, loss in zip(found.seconds, found.loss, strict=True) if loss <= target), None)
