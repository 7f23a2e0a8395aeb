"""The plot of one run, and plotting helpers shared with comparisons."""

import textwrap
from pathlib import Path
from typing import Any

from paceline.monitor.report.loss_curves import curve
from paceline.monitor.report.summary_tables import in_seconds, number
from paceline.store.events.pipeline_timeline import Timeline, most_idle
from paceline.store.events.summary import load_summary
from paceline.utils.atomic_files import atomic_write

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

SHADES = {"forward": ("#56B4E9", "#B3DDF5"), "backward": ("#E69F00", "#F5D58C"), "weights": ("#009E73", "#009E73")}
"""The stages of one rank alternate between two shades."""

BUBBLE = "#E4E4E4"
LABEL_SHARE = 0.007
"""The share of the step that one digit of a micro-batch's number needs."""


def draw_run(folder: Path, path: Path) -> None:
    """Save a plot of the loss, each worker's time breakdown, gradient staleness and any pipeline timelines."""
    summary = load_summary(folder)
    found = curve(folder)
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
        _add_timelines(figure, summary.pipelines)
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


def _add_timelines(figure: Any, timelines: list[Timeline]) -> None:
    """Extend a figure that has one row of panels with a full-width panel for each timeline."""
    shown = most_idle(timelines)
    panels = figure.axes
    heights = [0.4 * len(timeline.idle) for timeline in shown]
    grid = figure.add_gridspec(1 + len(shown), len(panels), height_ratios=[figure.get_figheight() - 1.5, *heights])
    figure.set_figheight(figure.get_figheight() + sum(heights) + 0.9 * len(shown))  # Labels need the extra inches.
    for column, axes in enumerate(panels):
        axes.set_subplotspec(grid[0, column])
    for row, timeline in enumerate(shown, 1):
        _draw_timeline(figure.add_subplot(grid[row, :]), timeline)


def _draw_timeline(axes: Any, timeline: Timeline) -> None:
    from matplotlib.patches import Patch

    total_ms = 1000 * timeline.seconds
    for rank in range(len(timeline.idle)):
        spans = [span for span in timeline.spans if span.rank == rank]
        stages = sorted({span.stage for span in spans})
        boxes = [(1000 * span.start_s, 1000 * (span.end_s - span.start_s)) for span in spans]
        colours = [SHADES[span.kind][stages.index(span.stage) % 2] for span in spans]
        axes.broken_barh([(0, total_ms)], (rank - 0.42, 0.84), facecolors=BUBBLE)
        edge = 0.6 if len(spans) < 200 else 0.0
        axes.broken_barh(boxes, (rank - 0.42, 0.84), facecolors=colours, edgecolors="white", linewidth=edge)
        for span, (start_ms, length_ms) in zip(spans, boxes, strict=True):
            if span.micro_batch >= 0 and length_ms > LABEL_SHARE * total_ms * len(label := str(span.micro_batch)):
                axes.text(start_ms + length_ms / 2, rank, label, ha="center", va="center", fontsize=8)
    labels = [f"rank {rank}\n{idle:.0%} idle" for rank, idle in enumerate(timeline.idle)]
    axes.set_yticks(range(len(labels)), labels, fontsize=9)
    axes.set(xlim=(0, total_ms), ylim=(len(labels) - 0.5, -0.5))
    axes.set_xlabel("milliseconds (numbers are micro-batches; shades tell a rank's stages apart)")
    axes.set_title(timeline.title, loc="left", fontsize=11)
    axes.spines[["top", "right", "left"]].set_visible(False)
    kinds = {span.kind for span in timeline.spans}
    legend = [Patch(color=shades[0], label=kind) for kind, shades in SHADES.items() if kind in kinds]
    legend.append(Patch(color=BUBBLE, label="bubble"))
    axes.legend(handles=legend, loc="lower right", bbox_to_anchor=(1, 1), borderpad=0, ncols=4, frameon=False)
