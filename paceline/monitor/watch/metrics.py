"""Chart what a run has learned: the values given to `worker.log`, and the optimizers' learning rates."""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import numpy as np

from paceline.monitor.watch.curves import Axes, binned, mean
from paceline.monitor.watch.snapshot import MAX_METRICS, Chart
from paceline.store.events import event_types as ev

Sample = tuple[float, float, float | None]
"""A value with its seconds and its step."""
BOOKKEEPING = re.compile(r"epoch|total_flos|.*_runtime|.*_per_second")
"""What a Hugging Face Trainer logs about itself."""


def ordered(names: Iterable[str]) -> list[str]:
    """Put the losses first and bookkeeping last, and sort numbers within names by value.

    >>> ordered(["layer10", "layer9", "eval_runtime", "eval_loss", "loss"])
    ['loss', 'eval_loss', 'layer9', 'layer10', 'eval_runtime']
    """

    def key(name: str) -> tuple[bool, bool, bool, str]:
        padded = re.sub(r"\d+", lambda found: found[0].zfill(12), name)
        return name != "loss", bool(BOOKKEEPING.fullmatch(name)), "loss" not in name.lower(), padded

    return sorted(names, key=key)


def metric_chart(name: str, last: float | None) -> Chart:
    """Return a logged metric's chart, still without curves. JSON stores a value that is not finite as None."""
    return Chart("Loss" if name == "loss" else name, {}, {}, "metric", name, math.nan if last is None else last)


def logged_charts(logs: Mapping[int, list[ev.Log]], active: Collection[int], axes: Axes) -> Iterator[Chart]:
    """Yield each metric's mean over the workers. Its last value is that of the `active` workers, if they have one."""
    samples = defaultdict[str, list[Sample]](list)
    latest = defaultdict[str, dict[int, float | None]](dict)
    for rank, events in logs.items():
        for e in events:
            seconds, step = axes.of_worker(rank, e.t, e.step)
            for name, value in e.values.items():
                samples[name].append((seconds, step, value))
                latest[name][rank] = value
    for name in ordered(samples)[:MAX_METRICS]:
        values = [value for rank, value in latest[name].items() if rank in active] or list(latest[name].values())
        chart = metric_chart(name, mean([math.nan if value is None else value for value in values]))
        chart.has_gaps = any(value is None for *_, value in samples[name])
        _add_curve(chart, name, samples[name])
        yield chart


def learning_rate_chart(steps: Mapping[int, list[ev.Step]], axes: Axes) -> Chart:
    """Return the highest and any lower rate of each optimizer. The last value is the first optimizer's highest."""
    samples = defaultdict[tuple[int, bool], list[Sample]](list)
    for rank, events in steps.items():
        for e in events:
            if e.lr is not None:
                seconds, step = axes.of_worker(rank, e.t, e.step + 1)
                samples[e.optimizer_index, False].append((seconds, step, e.lr))
                samples[e.optimizer_index, True].append((seconds, step, e.lr if e.min_lr is None else e.min_lr))
    chart = Chart("Learning rate", {}, {}, "learning_rate")
    indices = sorted({index for index, _ in samples})
    for index in indices:
        highest = samples[index, False]
        lowest = samples[index, True]
        curves = {"learning rate": highest} if highest == lowest else {"highest group": highest, "lowest group": lowest}
        for name, curve in curves.items():
            _add_curve(chart, f"optimizer {index}, {name}" if indices[1:] else name, curve)
    if indices:
        chart.last = max(samples[indices[0], False])[2]
    return chart


def _add_curve(chart: Chart, name: str, samples: list[Sample]) -> None:
    seconds, steps, values = np.array(samples, float).T
    chart.series[name] = binned(seconds, values)
    chart.by_step[name] = binned(steps, values)
