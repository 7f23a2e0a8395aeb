"""The panels of a federation's report."""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

from paceline.errors import JobError, nearest
from paceline.federated.report import text
from paceline.federated.report.history import History
from paceline.monitor.report.plots import COLOURS, LITERAL, make_figure, save
from paceline.store.events.event_log import Event

MAX_BARS = 16
"""More clients than this are shown as a histogram."""

MAX_LABELLED_CLASSES = 12


def draw(history: History, summary: dict[str, Any], path: Path, metric: str | None) -> None:
    """Save the report as a PNG. Without differential privacy, a second metric takes the place of ε."""
    names = list(dict.fromkeys(name for each in history.evaluations + history.rounds for name in each["metrics"]))
    if metric is not None and metric not in names:
        raise JobError(f"no client has reported {metric!r}", nearest(metric, names))
    metric = metric or (history.best or {}).get("metric")
    first, *others = sorted(names, key=lambda name: (name != metric, "acc" not in name.lower())) or ["metrics"]
    others.sort(key=lambda name: "loss" not in name.lower())
    name, matrix = next(iter(text.confusion_matrices(summary).items()), ("", []))
    roc = summary["arrays"].get(name.removesuffix("confusion") + "roc") if len(matrix) == 2 else None
    values = {client: metrics[first] for client, metrics in history.client_metrics.items() if first in metrics}
    if not history.rounds and history.evaluations:
        figure, panels = make_figure(1 + bool(matrix) + bool(roc))
        spread = panels[0]
        extra = panels[1:]
    else:
        figure, panels = make_figure(8 if matrix else 6)
        spread = panels[1]
        extra = panels[3::4]
        _training([*panels[:3], *panels[4:7]] if matrix else panels, history, summary, first, others)
    _across_clients(spread, values, f"{first} across clients, last evaluation", first)
    if matrix:
        _confusion(extra[0], name, matrix)
    for axes in extra[1:]:
        _roc(axes, roc)
    save(figure, path, text.headline(summary))


def _training(panels: Any, history: History, summary: dict[str, Any], first: str, others: list[str]) -> None:
    curve, _, third, cohorts, traffic, busy = panels
    _metric(curve, history, first)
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


def _metric(axes: Any, history: History, name: str) -> None:
    def curve(events: list[Event]) -> dict[int, float]:
        return {each["round"]: each["metrics"][name] for each in events if name in each["metrics"]}

    _lines(axes, {"global model": curve(history.evaluations), "during local training": curve(history.rounds)})
    if (best := history.best) and best["metric"] == name:
        axes.plot(best["round"], best["value"], "*", markersize=12, color=COLOURS[2], label="best model")
    _label(axes, f"{name} by round", "round", name, "no client has called worker.report()")


def _participation(axes: Any, rounds: list[Event]) -> None:
    """Stack each attempt's clients. The attempts of one round share its width."""
    attempts = Counter(each["round"] for each in rounds)
    edges = [number - 0.5 + index / count for number, count in attempts.items() for index in range(count)]
    layers = {
        "applied updates": [each["updates"] * (each["status"] == "applied") for each in rounds],
        "dropouts": [each["dropouts"] for each in rounds],
        "rejected": [each["rejected"] for each in rounds],
        "offline": [len(each.get("offline", ())) for each in rounds],
        "updates not applied": [each["updates"] * (each["status"] != "applied") for each in rounds],
    }
    bottom = np.zeros(len(rounds))
    for (label, counts), colour in zip(layers.items(), (*COLOURS[:4], "#BBBBBB"), strict=True):
        if any(counts):
            top = bottom + counts
            axes.stairs(top, [*edges, max(attempts) + 0.5], baseline=bottom, fill=True, color=colour, label=label)
            bottom = top
    axes.set_ylim(0, 1.4 * bottom.max(initial=1))  # The legend goes above the bars.
    _label(axes, "Updates and dropouts", "round", "clients")


def _confusion(axes: Any, name: str, matrix: list[list[int]]) -> None:
    counts = np.array(matrix)
    shares = counts / counts.sum(axis=1, keepdims=True).clip(1)
    axes.imshow(shares, cmap="Blues", vmin=0, vmax=1, aspect="auto")
    if len(counts) <= MAX_LABELLED_CLASSES:
        axes.set(xticks=range(len(counts)), yticks=range(len(counts)))
        for (row, column), count in np.ndenumerate(counts):
            colour = "white" if shares[row, column] > 0.6 else "black"
            axes.text(column, row, count, ha="center", va="center", color=colour, fontsize=12 - len(counts) // 2)
    _label(axes, f"{name} matrix, last evaluation", "predicted class", "label")


def _roc(axes: Any, roc: Any) -> None:
    if np.ndim(roc) != 2 or len(roc) != 2:
        axes.set_visible(False)
        return
    axes.plot([0, 1], [0, 1], ":", color="#999999")
    axes.plot(*roc, color=COLOURS[0])
    _label(axes, "Pooled ROC curve, last evaluation", "false positive rate", "true positive rate")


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
