"""Draw the README's chart of `paceline run` from the stored results."""

import io
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.paced.jobs import SCENARIOS
from benchmarks.summaries import PLAIN, Results, duration

PACELINE_COLOUR = "#1769aa"
DDP_COLOUR = "#e69f00"
INEXACT_HATCH = "////"
STYLE = {"svg.hashsalt": "paceline", "svg.fonttype": "none", "font.size": 10, "hatch.color": "white"}

REPLAYS = {
    "1 Gbit/s: published GPU jobs, replayed with sleeps": {
        "FLUX.1, QLoRA": ["diffusers_flux1_qlora"],
        "Llama 8B, litgpt": ["litgpt_8b_lora"],
        "Llama 8B, torchtune": ["torchtune_8b_lora"],
        "Llama 3B, PEFT": ["peft_3b_lora"],
    },
    "100 Mbit/s: published GPU jobs, replayed with sleeps": {
        "FLUX.1, QLoRA": ["diffusers_flux1_qlora_100mbit"],
        "Llama 8B, litgpt": ["litgpt_8b_lora_100mbit"],
        "Llama 8B, Unsloth": ["unsloth_8b_alpaca", "unsloth_8b_alpaca_100mbit"],
    },
}
"""The scenarios of `benchmarks/paced/jobs.py`, by the chart's panel and the job's label."""
REAL_PANEL = "100 Mbit/s: real computing on CPUs"


class Bar(NamedTuple):
    """The speed of one side's steps, as a multiple of one process's."""

    side: str
    speed: float
    colour: str
    is_exact: bool


Panel = dict[str, list[Bar]]
"""The bars of each job, by its label."""


def updated(path: Path, folder: Path) -> str:
    """Return the chart as SVG.

    The file at `path` is kept while it has the stored figures, because other versions of Matplotlib write other bytes.
    Delete it after a change to the drawing.
    """
    panels = _panels(Results(folder))
    figures = "; ".join(
        f"{title}, {' '.join(job.split())}, {bar.side}: {bar.speed:.2f}"
        for title, panel in panels.items()
        for job, bars in panel.items()
        for bar in bars
    )
    current = path.read_text("utf-8") if path.exists() else ""
    return current if f">{figures}<" in current else _draw(panels, figures)


def _panels(results: Results) -> dict[str, Panel]:
    panels: dict[str, Panel] = {}
    for title, jobs in REPLAYS.items():
        panels[title] = dict(_replayed_job(results, label, names) for label, names in jobs.items())
    ours = results.row("whole_lora", f"a step: {PLAIN} / paceline")
    ddp = results.row("whole_lora", f"a step: {PLAIN} / DDP")
    label = f"SmolLM2-135M, LoRA\n{duration(ours['medians'][PLAIN])} a step"
    bars = [Bar("paceline", ours["ratio"], PACELINE_COLOUR, True), Bar("DDP", ddp["ratio"], DDP_COLOUR, True)]
    panels[REAL_PANEL] = {label: bars}
    return panels


def _replayed_job(results: Results, label: str, scenarios: list[str]) -> tuple[str, list[Bar]]:
    """Return the job's full label, and the bars of paceline and of DDP in each of its scenarios."""
    bars = []
    for name in scenarios:
        is_exact = not SCENARIOS[name].compressed
        benchmark = "paced" if is_exact else "paced_compressed"
        our_side = "paceline" if is_exact else "paceline, --codec auto"
        ddp_side = "DDP" if is_exact else "DDP with PowerSGD"
        ours = results.row(benchmark, f"`{name}`, a step: {PLAIN} / paceline")
        ddp = results.row(benchmark, f"`{name}`, a step: {ddp_side} / paceline")
        step_s = ours["medians"][PLAIN]
        bars.append(Bar(our_side, ours["ratio"], PACELINE_COLOUR, is_exact))
        bars.append(Bar(ddp_side, step_s / ddp["medians"][ddp_side], DDP_COLOUR, is_exact))
    millions = SCENARIOS[scenarios[0]].job.parameters / 1e6
    return f"{label}\n{duration(step_s)} a step, {millions:.0f} M trained", bars


def _draw(panels: dict[str, Panel], description: str) -> str:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    heights = [sum(len(bars) + 0.6 for bars in panel.values()) for panel in panels.values()]
    with rc_context(STYLE):
        figure = Figure(figsize=(8, 6.6), layout="constrained")
        all_axes = figure.subplots(len(panels), sharex=True, height_ratios=heights)
        for axes, (title, panel) in zip(all_axes, panels.items(), strict=True):
            _draw_panel(axes, title, panel)
        axes.set_xlim(0, 2.9)
        axes.set_xticks([0, 0.5, 1, 1.5, 2], ["0", "0.5×", "1× (one process)", "1.5×", "2×"])
        axes.set_xlabel("Speed of a step on two machines. Striped: compressed, so inexact.")
        svg = io.StringIO()
        figure.savefig(svg, format="svg", metadata={"Date": None, "Description": description})
    return svg.getvalue()


def _draw_panel(axes: Any, title: str, panel: Panel) -> None:
    top = 0.0
    centres = []
    for bars in panel.values():
        for index, bar in enumerate(bars):
            axes.barh(top + index, bar.speed, height=0.9, color=bar.colour, hatch="" if bar.is_exact else INEXACT_HATCH)
            label = f"{bar.speed:.2f}× {bar.side}"
            axes.text(bar.speed + 0.02, top + index, label, va="center", bbox={"color": "white", "pad": 0})
        centres.append(top + (len(bars) - 1) / 2)
        top += len(bars) + 0.6
    axes.set_yticks(centres, list(panel))
    axes.set_ylim(top - 0.8, -0.8)
    axes.axvline(1, color="black", linestyle=":", linewidth=1)
    axes.set_title(title, loc="left", fontsize="medium", fontweight="bold")
    axes.spines[:].set_visible(False)
    axes.tick_params(length=0)
