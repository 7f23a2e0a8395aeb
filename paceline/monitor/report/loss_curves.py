"""Compute a run's smoothed loss curve from the logs of all workers."""

import heapq
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path

from paceline.store.events import event_types as ev
from paceline.store.events.downsampling import Downsampled
from paceline.store.events.event_log import paths
from paceline.store.events.reader import replay
from paceline.store.events.summary import training_start_s
from paceline.store.events.totals import Throughput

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
    logs = (zip(repeat(name), replay(path, ev.Update, ev.Step, ev.Log)) for name, path in files.items())
    points = Downsampled[tuple[float, float, float, float]]()
    metrics: defaultdict[str, Downsampled[tuple[float, float]]] = defaultdict(Downsampled)
    applied = Throughput(start_s)
    counters = defaultdict[str, int](int)
    mean = weight = 0.0
    sent = not_finite = logged = 0
    keep = 1 - 1 / window
    for name, event in heapq.merge(*logs, key=lambda each: each[1].t):  # At equal times, the server's update is first.
        if isinstance(event, ev.Update):
            applied.add(event.t, event.optimizer_index, sum(event.examples))
        elif isinstance(event, ev.Step):  # A worker's counter resets when it restarts.
            sent += event.bytes_out - (counters[name] if event.bytes_out >= counters[name] else 0)
            counters[name] = event.bytes_out
        elif isinstance(event, ev.Log):
            for key, value in event.values.items():
                if value is None:
                    not_finite += key == "loss"
                elif key == "loss":
                    logged += 1
                    mean = keep * mean + (1 - keep) * value
                    weight = keep * weight + (1 - keep)
                    points.add((event.t - start_s, applied.examples, mean / weight, sent))
                else:
                    metrics[key].add((event.t - start_s, value))
    seconds, examples, losses, sents = ([point[column] for point in points] for column in range(4))
    found = {name: list(values) for name, values in metrics.items()}
    return Curve(seconds, examples, losses, not_finite, found, sents, logged)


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
    times = (event.t - start_s for event in replay(files["server-0"], ev.Update))
    return next((each for each in times if each >= seconds), seconds)
