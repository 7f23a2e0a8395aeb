"""Tabulate the runs of several methods, aggregated over seeds."""

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median

import msgspec
from msgspec import Struct
from rich.console import Console

from paceline.monitor.report.loss_curves import WINDOW, Curve, curve, next_update_s, time_to
from paceline.monitor.report.summary_tables import in_bytes, in_rate, in_seconds, print_text, show_table, table
from paceline.store.events.best_effort_file import to_json
from paceline.store.events.summary import load_summary, shares


class Row(Struct):
    """The results of one method. Times exclude start-up, and `to_target_s` refers to the smoothed loss. `shares` split
    the workers' time, `not_finite` counts NaN and infinite losses, and `sent_bytes` needs an emulated `network`.

    With several seeds, values are medians over the finished runs, `ranges` holds their extremes, and `ended` describes
    the failed runs.
    """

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
    has_local_steps: bool = False
    """The loss is then that of the workers' own models, and `to_target_s` lasts until their next exchange."""

    def range_of(self, key: str) -> tuple[float, float]:
        """Return a field's minimum and maximum over the seeds. A missing value counts as infinite."""
        value = getattr(self, key)
        return self.ranges.get(key, (math.inf if value is None else value,) * 2)


NUMBERS = (
    "seconds", "updates", "examples", "examples_per_s", "loss", "metric_value", "to_target_s", "mean_staleness",
    "max_staleness", "discarded", "sent_bytes",
)  # fmt: skip


MIN_PROGRESS = 0.75
"""The default target ignores runs whose loss fell by less than this fraction of the median decrease."""


class Baseline(Struct):
    """Names the row of one worker alone, and says whether it ran at the global batch size of the first row."""

    label: str
    is_same_batch: bool = True


class Comparison(Struct):
    """The results of all methods, and the target loss that was timed."""

    target: float | None
    rows: list[Row]
    baseline: Baseline | None = None

    def to_json(self) -> str:
        return to_json(self)

    def show(self, console: Console) -> None:
        """Print the table, without columns that are empty or all zero."""
        rows = self.rows
        metric = next((row.metric for row in rows if row.metric), None)
        goal = "" if self.target is None else f" (target: a loss of {self.target:.3g})"
        seeds = max((len(row.folders) for row in rows), default=1)
        goal += f", median of {seeds} seeds ± half their range" if seeds > 1 else ""
        columns = {
            "method": [row.label for row in rows],
            "time": [in_seconds(row.seconds) for row in rows],
            "to target": [_spread(row, "to_target_s", in_seconds) for row in rows],
            "loss": [_spread(row, "loss", _format_value) for row in rows],
        }
        if metric:
            is_taken = metric in (*columns, "sent", "updates", "ex/s", "waiting", "discarded")
            header = f"logged {metric}" if is_taken else metric
            columns[header] = [_spread(row, "metric_value", _format_value) for row in rows]
        if any(row.sent_bytes is not None for row in rows):
            columns["sent"] = ["-" if row.sent_bytes is None else in_bytes(row.sent_bytes) for row in rows]
        columns["updates"] = [str(row.updates) for row in rows]
        columns["ex/s"] = [in_rate(row.examples_per_s) for row in rows]
        columns["waiting"] = [f"{100 * row.shares['waiting']:.0f}%" for row in rows]
        if any(row.max_staleness for row in rows):
            columns["staleness mean, max"] = [f"{row.mean_staleness:.1f}, {row.max_staleness}" for row in rows]
        if any(row.discarded for row in rows):
            columns["discarded"] = [str(row.discarded) for row in rows]
        shown = table(f"Comparison of methods{goal}", *columns)
        for row, cells in zip(rows, zip(*columns.values(), strict=True), strict=True):
            shown.add_row(*cells, style="red" if row.status != "ok" else None)
        show_table(shown, console)
        for text in (text for row in rows for text in row.ended):
            print_text(console, text, "red")


def _format_value(value: float) -> str:
    """Use scientific notation for diverged values."""
    return f"{value:.4f}" if abs(value) < 1e6 else f"{value:.2e}"


def _spread(row: Row, key: str, show: Callable[[float], str]) -> str:
    """Format the median ± half the range over the seeds."""
    value = getattr(row, key)
    if value is None:
        return "-"
    least, greatest = row.range_of(key)
    if least == greatest:
        return show(value)
    return f"{show(value)} ±{(greatest - least) / 2:.2g}" if math.isfinite(greatest) else f"{show(value)} or never"


def compare(
    runs: Mapping[str, Sequence[Path]], target: float | None = None, baseline: Baseline | None = None
) -> Comparison:
    """Read the run folders of each method, one for each seed; `target` is the loss to time."""
    curves = {folder: curve(folder) for folders in runs.values() for folder in folders}
    windows: dict[str, float] = {}
    if baseline is not None:
        alone = runs[baseline.label]
        first = next(iter(runs.values()))
        windows[baseline.label] = window = _matching_window(curves[alone[0]], curves[first[0]])
        curves |= {folder: curve(folder, window) for folder in alone}
    metrics = list(dict.fromkeys(name for found in curves.values() for name in found.metrics))
    metric = "accuracy" if "accuracy" in metrics else next(iter(metrics), None)
    rows = {label: [_row(label, folder, curves[folder], metric) for folder in runs[label]] for label in runs}
    done = [Path(row.folders[0]) for found in rows.values() for row in found if row.status == "ok"]
    target = (
        _default_target([curves[folder].loss for folder in done if curves[folder].loss]) if target is None else target
    )
    for row in (row for found in rows.values() for row in found):
        row.window = windows.get(row.label, WINDOW)
        row.to_target_s = None if target is None else time_to(curves[Path(row.folders[0])], target)
        if row.has_local_steps and row.to_target_s is not None:
            row.to_target_s = next_update_s(Path(row.folders[0]), row.to_target_s)
    return Comparison(target, [_over_seeds(found) for found in rows.values()], baseline)


def _matching_window(found: Curve, reference: Curve) -> float:
    """Return the smoothing window that spans as many examples in `found` as the default does in `reference`.

    One worker logs one loss for each global batch, where N workers log N. With equal windows its curve would lag.
    """
    if not all(each.logged and each.examples[-1] for each in (found, reference)):
        return WINDOW
    return max(1.0, WINDOW * (reference.examples[-1] / reference.logged) / (found.examples[-1] / found.logged))


def _default_target(losses: Sequence[Sequence[float]]) -> float | None:
    """Return the lowest loss that all runs reached, ignoring those that barely improved.

    >>> _default_target([[2.0, 1.0], [2.0, 1.2], [2.0, 1.9]])
    1.2
    """
    learnt = [found[0] - min(found) for found in losses]
    enough = MIN_PROGRESS * median(learnt) if learnt else 0.0
    return max((min(found) for found, by in zip(losses, learnt, strict=True) if by >= enough), default=None)


def _over_seeds(runs: Sequence[Row]) -> Row:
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
        has_local_steps=summary.has_local_steps,
    )
