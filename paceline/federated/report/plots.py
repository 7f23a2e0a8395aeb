"""The six panels of a federation's report."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from paceline.artifacts.events.event_log import Event
from paceline.artifacts.report.plots import COLOURS, LITERAL, make_figure, save
from paceline.errors import JobError, nearest
from paceline.federated.report import text
from paceline.federated.report.history import History

MAX_BARS = 16
"""More clients than this are shown as a histogram."""


def draw(history: History, summary: dict[str, Any], path: Path, metric: str | None) -> None:
    """Save the report as a PNG. Without differential privacy, a second metric takes the place of ε."""
    names = list(dict.fromkeys(name for each in history.evaluations + history.rounds for name in each["metrics"]))
    if metric is not None and metric not in names:
        raise JobError(f"no client has reported {metric!r}", nearest(metric, names))
    first, *others = sorted(names, key=lambda name: (name != metric, "acc" not in name.lower())) or ["metrics"]
    figure, (curve, spread, third, cohorts, traffic, busy) = make_figure(6)
    _metric(curve, history, first)
    values = {client: metrics[first] for client, metrics in history.client_metrics.items() if first in metrics}
    _across_clients(spread, values, f"{first} across clients, last evaluation", first)
    spent = {
        f"{label} at δ {summary['delta']:g}": {each["round"]: each[key] for each in history.rounds if key in each}
        for key, label in text.EPSILONS.items()
        if summary.get(key) is not None
    }
    if others and not spent:
        _metric(third, history, others[0])
    else:
        _lines(third, spent)
        _label(third, "Privacy spent (weights only)", "round", "ε", "no differential privacy")
    _participation(cohorts, history.rounds)
    _traffic(traffic, sorted(history.rounds + history.evaluations, key=lambda each: each["round"]))
    unit = f"{'virtual ' * summary['simulated']}seconds spent on delivered updates, of {summary['seconds']:,.4g}"
    _across_clients(busy, history.busy_s, "Clients' busy time", unit)
    save(figure, path, text.headline(summary))


def _metric(axes: Any, history: History, name: str) -> None:
    def curve(events: list[Event]) -> dict[int, float]:
        return {each["round"]: each["metrics"][name] for each in events if name in each["metrics"]}

    _lines(axes, {"global model": curve(history.evaluations), "during local training": curve(history.rounds)})
    _label(axes, f"{name} by round", "round", name, "no client has called worker.report()")


def _participation(axes: Any, rounds: list[Event]) -> None:
    bottom = np.zeros(len(rounds))
    for key, colour in zip(("updates", "dropouts", "rejected"), COLOURS, strict=False):
        if any(counts := [each[key] for each in rounds]):
            edges = [rounds[0]["round"] - 0.5, *(each["round"] + 0.5 for each in rounds)]
            axes.stairs(bottom + counts, edges, baseline=bottom, fill=True, color=colour, label=key)
            bottom = bottom + counts
    axes.set_ylim(0, 1.25 * bottom.max(initial=1))  # The legend goes above the bars.
    _label(axes, "Updates and dropouts", "round", "clients")


def _traffic(axes: Any, events: list[Event]) -> None:
    def total_mb(key: str) -> dict[int, float]:
        sums = np.cumsum([each[key] for each in events]) / 1e6
        return {each["round"]: total for each, total in zip(events, sums, strict=True)}

    _lines(axes, {"to clients": total_mb("bytes_down"), "from clients": total_mb("bytes_up")})
    _label(axes, "Traffic, including evaluations", "round", "cumulative MB")


def _across_clients(axes: Any, values: dict[str, float], title: str, unit: str) -> None:
    if len(values) > MAX_BARS:
        axes.hist(np.array([*values.values()], np.float32).astype(float), bins=20, color=COLOURS[0], rwidth=0.92)
    elif values:
        names = sorted(values, key=lambda name: (len(name) * name.isdigit(), name), reverse=True)
        bars = axes.barh(range(len(names)), [values[name] for name in names], color=COLOURS[0], height=0.6)
        axes.bar_label(bars, fmt="%.3g", padding=3, fontsize=9)
        axes.set_yticks(range(len(names)), [name[:24] for name in names], **LITERAL)
        axes.margins(x=0.1)
    _label(axes, title, unit, "clients" if len(values) > MAX_BARS else "")


def _lines(axes: Any, curves: dict[str, dict[int, float]]) -> None:
    for (label, points), colour, style in zip(curves.items(), COLOURS, ("-", "--"), strict=False):
        if points:
            axes.plot([*points], [*points.values()], "." * (len(points) <= 30) + style, color=colour, label=label)
            axes.grid(alpha=0.25)


def _label(axes: Any, title: str, x: str, y: str, if_empty: str = "nothing was recorded") -> None:
    axes.set_title(text.printable(title[:1].upper() + title[1:80]), loc="left", fontsize=11, **LITERAL)
    if not axes.has_data():
        axes.text(0.5, 0.5, if_empty, transform=axes.transAxes, ha="center", color="#666666")
        axes.set(xticks=[], yticks=[])
        return
    for axis, label in ((axes.xaxis, x), (axes.yaxis, y)):
        axis.set_label_text(text.printable(label[:80]), **LITERAL)
        if label in ("round", "clients"):
            axis.get_major_locator().set_params(integer=True, min_n_ticks=1)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(frameon=False, fontsize=9)
