"""Plot each method's loss against time, examples and bytes sent."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from paceline.monitor.report.comparison import Comparison, Row
from paceline.monitor.report.comparison_verdict import conclusion
from paceline.monitor.report.loss_curves import Curve, curve
from paceline.monitor.report.plots import COLOURS, LITERAL, POINTS, bars, loss_axes, make_figure, save
from paceline.monitor.report.summary_tables import in_bytes

BAR_HEIGHT = 0.45
"""A fraction of the row height. The label takes the rest."""

DASHES = ("-", "--", ":")
LINE = 0.055
LABEL = 9
"""A label's height as a fraction of the axis, and its font size."""


@dataclass(frozen=True)
class Method:
    """One method's curves, one for each seed, and its line style."""

    row: Row
    label: str
    curves: Sequence[Curve]
    style: dict[str, Any]

    @property
    def font(self) -> dict[str, Any]:
        return {"color": self.style["color"], "fontsize": LABEL, **LITERAL}


def draw(comparison: Comparison, path: Path) -> None:
    """Save the loss panels and the time breakdown. Each seed is a thin line, and their median is a thick one."""
    methods = [_method(i, row) for i, row in enumerate(comparison.rows)]
    costs = {"seconds": "seconds of training", "examples": "examples used"}
    if any(row.sent_bytes for row in comparison.rows):
        costs["sent"] = "bytes sent by the workers"
    figure, panels = make_figure(1 + len(costs), len(methods))
    for (cost, name), axes in zip(costs.items(), panels, strict=False):
        for method in methods:
            _lines(axes, method, cost)
        if comparison.target is not None:
            axes.axhline(comparison.target, color="#888888", linestyle=":", linewidth=1)
        loss_axes(axes, name, f"Loss against {name.split()[0]}")
        if cost == "sent":
            _bytes_axis(axes)
    if comparison.target is not None:
        panels[0].set_title(f"Loss against time (● a loss of {comparison.target:.3g})", loc="left", fontsize=11)
        for method in methods:
            _mark_target(panels[0], method, comparison.target)
    _label_lines(panels[1], methods)
    _time_bars(panels[-1], methods)
    save(figure, path, conclusion(comparison))


def _method(place: int, row: Row) -> Method:
    label = row.label if row.status == "ok" else f"{row.label} (failed)"
    style = {"color": COLOURS[place % len(COLOURS)], "linestyle": DASHES[place // len(COLOURS) % 3]}
    return Method(row, label, [curve(Path(folder), row.window) for folder in row.folders], style)


def _lines(axes: Any, method: Method, cost: str) -> None:
    several = len(method.curves) > 1
    for found in method.curves:
        spent, losses = _points(found, cost)
        every = slice(None, None, len(losses) // POINTS + 1)
        thin = {"linewidth": 0.7, "alpha": 0.45} if several else {"linewidth": 1.8}
        axes.plot(spent[every], losses[every], **method.style, **thin)
    if several:
        axes.plot(*median_curve(method.curves, cost), **method.style, linewidth=2)


def _points(found: Curve, cost: str) -> tuple[list[float], list[float]]:
    """Keep only the last loss wherever the cost is constant, as bytes are between two exchanges."""
    spent = getattr(found, cost)
    little = spent[-1] / POINTS if spent else 0.0
    kept = [i for i, place in enumerate(spent) if i + 1 == len(spent) or spent[i + 1] > place + little]
    return [spent[i] for i in kept], [found.loss[i] for i in kept]


def median_curve(curves: Sequence[Curve], cost: str, points: int = 400) -> tuple[list[float], list[float]]:
    """Return the median loss from the latest start to the median end. A finished curve keeps its last loss.

    >>> median_curve([Curve([0.0, 2.0], [], [4.0, 2.0]), Curve([0.0, 1.0], [], [6.0, 4.0])], "seconds", 2)
    ([0.0, 1.5], [5.0, 3.25])
    """
    import numpy as np

    found = [_points(each, cost) for each in curves if each.loss]
    if not found:
        return [], []
    places = np.linspace(max(x[0] for x, _ in found), median(x[-1] for x, _ in found), points)
    losses = [np.interp(places, x, loss) for x, loss in found]
    return places.tolist(), [median(values) for values in np.transpose(losses).tolist()]


def _mark_target(axes: Any, method: Method, target: float) -> None:
    if method.row.to_target_s is not None:
        look = {"markersize": 8, "markeredgecolor": "white", "zorder": 5, "color": method.style["color"]}
        axes.plot([method.row.to_target_s], [target], "o", **look)


def _time_bars(axes: Any, methods: Sequence[Method]) -> None:
    bars(axes, [method.label for method in methods], [method.row.shares for method in methods], BAR_HEIGHT)
    axes.set_title("Worker time breakdown", loc="left", fontsize=11)
    axes.set_yticks([])
    axes.set_ylim(len(methods) - 0.6, -0.75)
    for place, method in enumerate(methods):
        axes.text(0.4, place - 0.55 * BAR_HEIGHT, method.label, va="bottom", **method.font)


def _bytes_axis(axes: Any) -> None:
    """Label the x axis in bytes, on a log scale if the methods differ widely."""
    axes.locator_params(axis="x", nbins=5)
    ends = [line.get_xdata()[-1] for line in axes.get_lines() if len(line.get_xdata()) > 2]
    if ends and max(ends) > 10 * min(ends) > 0:
        axes.set_xscale("log")
        axes.set_xlim(left=min(ends) / 30)
    axes.xaxis.set_major_formatter(lambda count, _: in_bytes(count).replace(".0 ", " "))


def _label_lines(axes: Any, methods: Sequence[Method]) -> None:
    """Label the end of each line with its method, avoiding overlaps."""
    axes.set_xlim(
        right=max((line.get_xdata()[-1] for line in axes.get_lines() if len(line.get_xdata()) > 2), default=1)
    )
    last = [(method, [found.loss[-1] for found in method.curves if found.loss]) for method in methods]
    ends = [(median(losses), method) for method, losses in last if losses]
    to_axes = axes.transData + axes.transAxes.inverted()
    places = [(float(to_axes.transform((0, loss))[1]), method) for loss, method in ends]
    places.sort(key=lambda item: -item[0])
    gap = min(LINE, 1 / max(1, len(places)))
    for (end, method), place in zip(places, spread_out([end for end, _ in places], gap), strict=True):
        beside: dict[str, Any] = {"transform": axes.transAxes, "clip_on": False}
        axes.plot([1.0, 1.03], [end, place], linewidth=0.8, **method.style, **beside)
        axes.text(1.04, place, method.label, va="center", **method.font, **beside)


def spread_out(places: Sequence[float], gap: float) -> list[float]:
    """Move descending positions just enough to be `gap` apart and between 0 and 1.

    >>> spread_out([0.5, 0.5, 0.0], 0.25)
    [0.5, 0.25, 0.0]
    """
    moved: list[float] = []
    for place in places:
        moved.append(min(place, moved[-1] - gap) if moved else place)
    low = 0.0
    for i in reversed(range(len(moved))):
        moved[i] = max(moved[i], low)
        low = moved[i] + gap
    return moved
