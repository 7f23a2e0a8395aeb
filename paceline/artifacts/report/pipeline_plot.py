"""Draw the timeline of a pipeline's ranks, with its bubble."""

from __future__ import annotations

from typing import Any

from paceline.artifacts.report.pipeline_timeline import Timeline, most_idle

SHADES = {"forward": ("#56B4E9", "#B3DDF5"), "backward": ("#E69F00", "#F5D58C"), "weights": ("#009E73", "#009E73")}
"""The stages of one rank alternate between two shades."""

BUBBLE = "#E4E4E4"
LABEL_SHARE = 0.007
"""The share of the step that one digit of a micro-batch's number needs."""


def add_timelines(figure: Any, timelines: list[Timeline]) -> None:
    """Extend a figure that has one row of panels with a full-width panel for each timeline."""
    shown, panels = most_idle(timelines), figure.axes
    heights = [0.4 * len(timeline.idle) for timeline in shown]
    grid = figure.add_gridspec(1 + len(shown), len(panels), height_ratios=[figure.get_figheight() - 1.5, *heights])
    figure.set_figheight(figure.get_figheight() + sum(heights) + 0.9 * len(shown))  # Labels need the extra inches.
    for column, axes in enumerate(panels):
        axes.set_subplotspec(grid[0, column])
    for row, timeline in enumerate(shown, 1):
        _draw(figure.add_subplot(grid[row, :]), timeline)


def _draw(axes: Any, timeline: Timeline) -> None:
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
