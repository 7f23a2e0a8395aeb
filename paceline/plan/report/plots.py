"""Plot the time and memory breakdown of plans."""

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from paceline.errors import JobError
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.estimate.memory_use import MemoryUse, by_stage
from paceline.plan.estimate.task import Task
from paceline.plan.mixed.plans import MixedPlan
from paceline.plan.search import Plan

TIMES = {
    "computing": (("compute", "head"), "#0072B2"),
    "recomputing": (("recompute",), "#56B4E9"),
    "exposed communication": (("tensor", "pipeline", "data", "tied"), "#D55E00"),
    "pipeline bubble": (("bubble",), "#F0E442"),
    "waiting for slower replicas": (("wait",), "#000000"),
    "optimizer": (("optimizer",), "#009E73"),
}
MEMORY = {
    "weights": (("weights",), "#882255"),
    "gradients": (("gradients",), "#E69F00"),
    "optimizer": (("master", "optimizer"), "#009E73"),
    "activations": (("activations", "logits", "buffers"), "#CC79A7"),
    "libraries and margin": (("margin", "context"), "#999999"),
}
"""Legend labels with their categories and colours, mostly from the colour-blind-safe Okabe-Ito palette."""

MAX_LABELS = 16

LEGEND_INCHES = 1.9


@matplotlib.rc_context({"text.parse_math": False, "text.usetex": False})  # Device names are user text.
def draw(plans: Sequence[Plan], task: Task, clusters: Sequence[Cluster], path: Path) -> None:
    """Save an SVG or PNG of each plan's time and memory, and the best plan's memory by stage. Raises JobError."""
    if path.suffix.lower() not in (".svg", ".png"):
        raise JobError(f"picture {str(path)!r}", "give a path that ends in .svg or .png")
    stages = memory_rows(plans[0], task)
    heights = [0.55 * (1 + len(plans)), max(LEGEND_INCHES, 0.55 + 0.28 * min(len(stages), MAX_LABELS))]
    figure = Figure(figsize=(15, 1.2 + sum(heights)), layout="constrained")
    grid = figure.add_gridspec(2, 2, height_ratios=heights)
    left, right = (figure.add_subplot(grid[0, column]) for column in (0, 1))
    devices = sum(cluster.devices for cluster in clusters)
    labels = [f"{plan}" + (f" (devices: {plan.devices})" if plan.devices != devices else "") for plan in plans]
    wrapped = ["\n".join(textwrap.wrap(label, 48, break_on_hyphens=False)) for label in labels]
    _stack(left, wrapped, [plan.time.by_kind() for plan in plans], TIMES, 1)
    _stack(right, [str(i + 1) for i in range(len(plans))], [plan.memory.by_kind() for plan in plans], MEMORY, 1e9)
    left.set(xlabel="seconds", title="Where a step's time goes")
    right.set(xlabel="GB", title="Memory of the fullest device")
    memory = [right]
    if len(stages) > 1:
        below = figure.add_subplot(grid[1, 1])
        _stack(below, [name for name, _, _ in stages], [use.by_kind() for _, use, _ in stages], MEMORY, 1e9)
        fullest, _, _ = max(stages, key=lambda stage: stage[2])
        below.set(xlabel="GB", title=f"Memory of the first plan by stage: the fullest is {fullest}")
        below.set_yticks(range(0, len(stages), 1 + (len(stages) - 1) // MAX_LABELS))
        memory.append(below)
    for axes in memory:
        for device in {cluster.device.name: cluster.device for cluster in clusters}.values():
            axes.axvline(device.memory_bytes / 1e9, color="black", linestyle="--", linewidth=1)
            axes.annotate(
                device.name, (device.memory_bytes / 1e9, 0), xycoords=("data", "axes fraction"), fontsize=7,
                xytext=(-2, 3), textcoords="offset points", rotation=90, ha="right",
            )  # fmt: skip
    key = figure.add_subplot(grid[1, 0])
    key.axis("off")
    for axes, title, x in ((left, "time", 0.0), (right, "memory", 0.55)):
        legend = key.legend(*axes.get_legend_handles_labels(), title=title, loc="upper left", bbox_to_anchor=(x, 1.0))
        key.add_artist(legend)
    try:
        figure.savefig(path, dpi=120)
    except OSError as error:
        raise JobError(f"cannot write {str(path)!r}: {error.strerror}", "give another path") from None


def memory_rows(plan: Plan, task: Task) -> list[tuple[str, MemoryUse, float]]:
    """Return (label, memory, fraction full) for each stage, or for each pool of a heterogeneous plan."""
    if isinstance(plan, MixedPlan):
        places = ["" if part.strategy.pipeline == 1 else f", {part.memory.stage} stage" for part in plan.parts]
        return [
            (part.name + place, part.memory, part.memory_fraction)
            for part, place in zip(plan.parts, places, strict=True)
        ]
    capacity = task.cluster.device.memory_bytes
    return [(f"the {use.stage}", use, use.total / capacity) for use in by_stage(task, plan.strategy)]


def _stack(
    axes: Any, labels: Sequence[str], rows: Sequence[Mapping[str, float]],
    kinds: Mapping[str, tuple[tuple[str, ...], str]], unit: float,
) -> None:  # fmt: skip
    """Draw stacked horizontal bars, with the first row on top."""
    starts = [0.0] * len(rows)
    for name, (parts, colour) in kinds.items():
        widths = [sum(row.get(part, 0.0) for part in parts) / unit for row in rows]
        if any(widths):
            axes.barh(range(len(rows)), widths, left=starts, color=colour, label=name)
            starts = [start + width for start, width in zip(starts, widths, strict=True)]
    axes.set_yticks(range(len(rows)), labels, fontsize=8)
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
