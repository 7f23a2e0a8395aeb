"""The plot of one run, and plotting helpers shared with comparisons."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

from paceline.artifacts.report.loss_curves import curve
from paceline.artifacts.report.pipeline_plot import add_timelines
from paceline.artifacts.report.summary import load_summary
from paceline.artifacts.report.summary_tables import in_seconds, number
from paceline.atomic_files import atomic_write

COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The Okabe-Ito palette, which colour-blind people can tell apart."""

KINDS = {
    "computing": ("computing", "#4A4A4A", "white"),
    "sending": ("sending", "#8F8F8F", "black"),
    "waiting": ("waiting for update", "#F0E442", "black"),
    "no data": ("waiting for data", "#DDDDDD", "black"),
}
"""The label, bar colour and text colour of each activity. No curve uses these colours."""

LITERAL = {"parse_math": False, "usetex": False}
"""Keeps matplotlib from reading a user's text as a formula."""

TITLE_WIDTH = 140
POINTS = 4000
"""Longer curves are downsampled to this length."""


def draw_run(folder: Path, path: Path) -> None:
    """Save a plot of the loss, each worker's time breakdown, gradient staleness and any pipeline timelines."""
    summary, found = load_summary(folder), curve(folder)
    figure, (left, middle, right) = make_figure(3)
    every = slice(None, None, len(found.loss) // POINTS + 1)
    left.plot(found.seconds[every], found.loss[every], color=COLOURS[0], linewidth=1.8)
    loss_axes(left, "seconds of training", "Loss against time")
    bars(middle, [f"worker {row.worker}" for row in summary.workers], [row.shares for row in summary.workers])
    middle.set_title("Worker time breakdown", loc="left", fontsize=11)
    right.bar(list(summary.staleness), list(summary.staleness.values()), color=COLOURS[0])
    right.set_xlabel("updates made since the worker read the parameters")
    right.set_ylabel("gradients")
    right.set_xlim(-0.6, max(3, summary.max_staleness) + 0.6)
    right.xaxis.get_major_locator().set_params(integer=True)
    right.set_title("Gradient staleness", loc="left", fontsize=11)
    if summary.pipelines:
        add_timelines(figure, summary.pipelines)
    did = f"{summary.updates} updates with {number(summary.examples)} examples in {in_seconds(summary.seconds)}"
    did += "".join(f"; final {name}: {values[-1][1]:.4g}" for name, values in [*found.metrics.items()][:3])
    save(figure, path, f"{summary.policy}: {did}" + ("" if summary.status == "ok" else f"; status: {summary.status}"))


def make_figure(panels: int, lines: int = 0) -> tuple[Any, Any]:
    """Return a figure with three panels in a row or four in a square, tall enough for `lines` labels each."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    rows = 1 if panels < 4 else 2
    figure = Figure(figsize=(15, max(4.6, 1 + 0.4 * lines) * rows), layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.subplots(rows, panels // rows, squeeze=False).flatten()
    for one in axes:
        one.spines[["top", "right"]].set_visible(False)
    return figure, axes


def loss_axes(axes: Any, label: str, title: str) -> None:
    """Scale and label a panel after its loss curves have been drawn."""
    from matplotlib.ticker import LogLocator

    values = [y for line in axes.get_lines() for y in line.get_ydata()]
    if values and min(values) > 0 and max(values) > 3 * min(values):
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 1.5, 2, 3, 5, 7) if max(values) < 30 * min(values) else (1,)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")
    axes.xaxis.set_major_formatter("{x:,g}")
    if not values:
        axes.text(0.5, 0.5, "no loss was logged", transform=axes.transAxes, ha="center", color="#666666")
    axes.set_xlim(left=0)
    axes.set_xlabel(label)
    axes.set_ylabel("loss (smoothed)")
    axes.set_title(title, loc="left", fontsize=11)
    axes.grid(alpha=0.25)


def bars(axes: Any, labels: list[str], shares: list[dict[str, float]], height: float = 0.6) -> None:
    """Draw one stacked bar of time shares for each label."""
    left = [0.0] * len(labels)
    for kind, (name, colour, ink) in KINDS.items():
        widths = [100 * share[kind] for share in shares]
        axes.barh(labels, widths, left=left, color=colour, label=name, height=height)
        for i, width in enumerate(widths):
            if width >= 8:
                axes.text(left[i] + width / 2, i, f"{width:.0f}%", ha="center", va="center", fontsize=8, color=ink)
        left = [a + b for a, b in zip(left, widths, strict=True)]
    axes.set_xlim(0, 100)
    axes.invert_yaxis()
    axes.set_xlabel("% of the workers' time")
    below: dict[str, Any] = {"loc": "upper center", "bbox_to_anchor": (0.5, -0.16), "ncols": 4}
    axes.legend(frameon=False, fontsize=8, columnspacing=1, handlelength=1, **below)


def save(figure: Any, path: Path, title: str) -> None:
    """Save the figure as a PNG with a wrapped title."""
    lines = -(-len(title) // TITLE_WIDTH)
    text = textwrap.fill(title, len(title) // lines + 10)  # Balance the line lengths.
    figure.suptitle(text, x=0.005, ha="left", fontsize=12, **LITERAL)
    with atomic_write(path) as temporary:
        figure.savefig(temporary, format="png", dpi=150)
