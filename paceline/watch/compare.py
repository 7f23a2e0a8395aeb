"""Several methods beside each other, each by its runs of one job."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median

import msgspec
from msgspec import Struct
from rich.console import Console

from paceline.watch.curves import WINDOW, Curve, curve, time_to
from paceline.watch.records import to_json
from paceline.watch.summary import load_summary, shares
from paceline.watch.tables import in_bytes, in_seconds, show_table, table


class Row(Struct):
    """One method. Seconds and examples are of training, without starting up; `to_target_s` is the time until the
    smoothed loss reached the target; shares are of all workers' time; `not_finite` counts logged losses that were not
    finite; `sent_bytes` have passed the workers' interfaces, where the job had a `network`.

    Of several `folders`, one for each seed, numbers are the medians over the runs that finished, and `ranges` has the
    least and the greatest of each; `ended` says what became of the others."""

    label: str
    folders: list[str]
    status: str
    seconds: float
    updates: int
    examples: float
    examples_per_s: float
    loss: float | None
    metric: str | None
    metric_value: float | None
    to_target_s: float | None
    mean_staleness: float
    max_staleness: int
    discarded: int
    shares: dict[str, float]
    not_finite: int = 0
    sent_bytes: int | None = None
    ranges: dict[str, tuple[float, float]] = {}
    ended: list[str] = []
    window: float = WINDOW
    """The number of logged values over which the loss is smoothed."""

    def range_of(self, key: str) -> tuple[float, float]:
        """The least and the greatest of a number over the seeds; infinite where it is none."""
        value = getattr(self, key)
        return self.ranges.get(key, (math.inf if value is None else value,) * 2)


NUMBERS = (
    "seconds", "updates", "examples", "examples_per_s", "loss", "metric_value", "to_target_s", "mean_staleness",
    "max_staleness", "discarded", "sent_bytes",
)  # fmt: skip


FAR = 0.75
"""A run that has learnt less than such a part of what others have sets no target for them."""


class Baseline(Struct):
    """Names the row of one worker alone, and says whether it ran at the global batch size of the first row."""

    label: str
    is_same_batch: bool = True


class Comparison(Struct):
    """All methods, and the loss whose time is compared: the one given, or else the lowest that every run has reached
    but those that have learnt far less."""

    target: float | None
    rows: list[Row]
    baseline: Baseline | None = None

    def to_json(self) -> str:
        return to_json(self)

    def show(self, console: Console) -> None:
        """Print the table; columns that say nothing are left out."""
        rows = self.rows
        metric = next((row.metric for row in rows if row.metric), None)
        goal = "" if self.target is None else f" (target: a loss of {self.target:.3g})"
        seeds = max((len(row.folders) for row in rows), default=1)
        goal += f", median of {seeds} seeds ± half their range" if seeds > 1 else ""
        columns = {
            "method": [row.label for row in rows],
            "time": [in_seconds(row.seconds) for row in rows],
            "to target": [_spread(row, "to_target_s", in_seconds) for row in rows],
            "loss": [_spread(row, "loss", _figure) for row in rows],
        }
        if metric:
            columns[metric] = [_spread(row, "metric_value", _figure) for row in rows]
        if any(row.sent_bytes is not None for row in rows):
            columns["sent"] = ["-" if row.sent_bytes is None else in_bytes(row.sent_bytes) for row in rows]
        columns["updates"] = [str(row.updates) for row in rows]
        columns["ex/s"] = [f"{row.examples_per_s:.0f}" for row in rows]
        columns["waiting"] = [f"{100 * row.shares['waiting']:.0f}%" for row in rows]
        if any(row.max_staleness for row in rows):
            columns["staleness mean, max"] = [f"{row.mean_staleness:.1f}, {row.max_staleness}" for row in rows]
        if any(row.discarded for row in rows):
            columns["discarded"] = [str(row.discarded) for row in rows]
        shown = table(f"The same job by each method{goal}", *columns)
        for row, cells in zip(rows, zip(*columns.values(), strict=True), strict=True):
            shown.add_row(*cells, style="red" if row.status != "ok" else None)
        show_table(shown, console)
        for text in (text for row in rows for text in row.ended):
            console.print(text, style="red", markup=False, soft_wrap=True)


def _figure(value: float) -> str:
    """A loss that has gone up for good is no long number."""
    return f"{value:.4f}" if abs(value) < 1e6 else f"{value:.2e}"


def _spread(row: Row, key: str, show: object) -> str:
    """The median, and half of what the seeds range over."""
    value = getattr(row, key)
    if value is None:
        return "-"
    assert callable(show)
    least, greatest = row.range_of(key)
    if least == greatest:
        return str(show(value))
    return f"{show(value)} ±{(greatest - least) / 2:.2g}" if math.isfinite(greatest) else f"{show(value)} or never"


def compare(
    runs: Mapping[str, Sequence[Path]], target: float | None = None, baseline: Baseline | None = None
) -> Comparison:
    """Read the run folders of each method, one for each seed; `target` is the loss to time."""
    curves = {folder: curve(folder) for folders in runs.values() for folder in folders}
    windows: dict[str, float] = {}
    if baseline is not None:
        alone, first = runs[baseline.label], next(iter(runs.values()))
        windows[baseline.label] = window = _matching_window(curves[alone[0]], curves[first[0]])
        curves |= {folder: curve(folder, window) for folder in alone}
    metrics = list(dict.fromkeys(name for found in curves.values() for name in found.metrics))
    metric = "accuracy" if "accuracy" in metrics else next(iter(metrics), None)
    rows = {label: [_row(label, folder, curves[folder], metric) for folder in runs[label]] for label in runs}
    done = [Path(row.folders[0]) for found in rows.values() for row in found if row.status == "ok"]
    target = _reached([curves[folder].loss for folder in done if curves[folder].loss]) if target is None else target
    for row in (row for found in rows.values() for row in found):
        row.window = windows.get(row.label, WINDOW)
        row.to_target_s = None if target is None else time_to(curves[Path(row.folders[0])], target)
    return Comparison(target, [_over_seeds(found) for found in rows.values()], baseline)


def _matching_window(found: Curve, reference: Curve) -> float:
    """Return the smoothing window that spans as many examples in `found` as the default does in `reference`.

    One worker logs one loss for each global batch, where N workers log N. With equal windows its curve would lag.
    """
    if not all(each.logged and each.examples[-1] for each in (found, reference)):
        return WINDOW
    return max(1.0, WINDOW * (reference.examples[-1] / reference.logged) / (found.examples[-1] / found.logged))


def _reached(losses: Sequence[Sequence[float]]) -> float | None:
    """The lowest that all of these runs have reached, but those that have learnt far less than most.

    >>> _reached([[2.0, 1.0], [2.0, 1.2], [2.0, 1.9]])
    1.2
    """
    learnt = [found[0] - min(found) for found in losses]
    enough = FAR * median(learnt) if learnt else 0.0
    return max((min(found) for found, by in zip(losses, learnt, strict=True) if by >= enough), default=None)


def _over_seeds(runs: Sequence[Row]) -> Row:
    """The row of a method from those of its runs."""
    names = [run.label if len(runs) == 1 else Path(run.folders[0]).name for run in runs]
    ended = [f"{name} ended as: {run.status}" for name, run in zip(names, runs, strict=True) if run.status != "ok"]
    done = [run for run in runs if run.status == "ok"] or runs[:1]
    row = msgspec.structs.replace(done[0], folders=[run.folders[0] for run in runs], ended=ended)
    if len(done) == 1:
        return row
    for key in NUMBERS:
        values = [math.inf if (value := getattr(run, key)) is None else value for run in done]
        middle = median(values)
        is_whole = isinstance(getattr(row, key), int)
        setattr(row, key, None if math.isinf(middle) else round(middle) if is_whole else middle)
        row.ranges = row.ranges | {key: (min(values), max(values))}
    row.shares = {kind: fmean(run.shares[kind] for run in done) for kind in row.shares}
    row.not_finite = sum(run.not_finite for run in done)
    return row


def _row(label: str, folder: Path, found: Curve, metric: str | None) -> Row:
    """A method by one run."""
    summary = load_summary(folder)
    return Row(
        label=label,
        folders=[str(folder)],
        status=summary.status if summary.status == "ok" else (summary.error or summary.status),
        seconds=summary.seconds,
        updates=summary.updates,
        examples=summary.examples,
        examples_per_s=summary.examples_per_s,
        loss=found.loss[-1] if found.loss else None,
        metric=metric,
        metric_value=found.metrics[metric][-1][1] if metric in found.metrics else None,
        to_target_s=None,
        mean_staleness=summary.mean_staleness,
        max_staleness=summary.max_staleness,
        discarded=sum(summary.discarded.values()),
        shares=shares(summary.workers),
        not_finite=found.not_finite,
        sent_bytes=sum(worker.bytes_out for worker in summary.workers) if summary.network else None,
    )
