"""Draw the README's chart of whole jobs from the stored results."""

from __future__ import annotations

import io
from pathlib import Path

from benchmarks.report import Row
from benchmarks.summaries import PLAIN, SIDES, WHOLE_JOBS, Results, duration

COLOURS = ("#1769aa", "#e69f00", "#b8bec6")
STYLE = {"svg.hashsalt": "paceline", "svg.fonttype": "none", "font.size": 10.5}


def updated(path: Path, folder: Path) -> str:
    """Return the chart as SVG.

    The file at `path` is kept while it has the stored figures, because other versions of Matplotlib write other bytes.
    Delete it after a change to the drawing.
    """
    results, jobs = Results(folder), {}
    for benchmark, label in WHOLE_JOBS.items():
        rows = {side: results.row(benchmark, f"the whole job: {PLAIN} / {side}") for side in SIDES}
        jobs[f"{label} ({duration(rows['paceline']['medians'][PLAIN])} in one process)"] = rows
    figures = "; ".join(
        f"{job}, {side}: {row['ratio']} {row['spread']}" for job, rows in jobs.items() for side, row in rows.items()
    )
    current = path.read_text("utf-8") if path.exists() else ""
    return current if f">{figures}<" in current else _draw(jobs, figures)


def _draw(jobs: dict[str, dict[str, Row]], description: str) -> str:
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context(STYLE):
        figure = Figure(figsize=(8, 4.4), layout="constrained")
        for axes, (job, rows) in zip(figure.subplots(len(jobs), sharex=True), jobs.items(), strict=True):
            for (side, row), colour in zip(rows.items(), COLOURS, strict=True):
                low, high = row["spread"]
                axes.barh(side, row["ratio"], color=colour)
                axes.hlines(side, low, high, color="black", linewidth=1)
                axes.text(high + 0.02, side, f"{row['ratio']:.1f}×", va="center", bbox={"color": "white", "pad": 0})
            axes.axvline(1, color="black", linestyle=":", linewidth=1)
            axes.set_title(job, loc="left", fontsize="medium", fontweight="bold")
            axes.invert_yaxis()
            axes.spines[:].set_visible(False)
            axes.tick_params(length=0)
        axes.set_xticks([0, 0.5, 1, 1.5, 2], ["0", "0.5×", "1× (one process)", "1.5×", "2×"])
        axes.set_xlabel("Speed of the whole job on two machines. Black lines span the runs.")
        figure.savefig(svg := io.StringIO(), format="svg", metadata={"Date": None, "Description": description})
    return svg.getvalue()
