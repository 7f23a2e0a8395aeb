"""Show snapshots in the terminal."""

from __future__ import annotations

import time
from collections.abc import Iterator
from statistics import fmean

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from paceline.artifacts.live.progress import CONTROL
from paceline.artifacts.report.summary_tables import table
from paceline.artifacts.watch.formatting import duration, headline, number, percent, tables
from paceline.artifacts.watch.monitor import REFRESH_S, Monitor
from paceline.artifacts.watch.snapshot import Points, Snapshot

BARS = "▁▂▃▄▅▆▇█"


def follow(monitor: Monitor, console: Console) -> None:
    """Redraw until the run has ended."""
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while not (run := monitor.latest()).is_over:
            live.update(render(run), refresh=True)
            time.sleep(0.1 if run.scanning else REFRESH_S)


def render(run: Snapshot) -> Group:
    return Group(*_sections(run))


def _sections(run: Snapshot) -> Iterator[RenderableType]:
    yield _plain(f"{run.name}: {run.status} ({run.settings})", "bold")
    yield _plain(" | ".join(f"{label} {value}" for label, value in headline(run).items()))
    if run.error:
        yield _plain(run.error, "red")
    yield ""
    for finding in run.findings:
        yield _plain(f"{finding.title}. ", "bold yellow") + _plain(f"{finding.evidence} {finding.advice}")
    if run.verdict:
        yield _plain(run.verdict)
    yield ""
    for chart in run.charts[:2]:
        yield _plain(f"{chart.title:24}{_sparkline(next(iter(chart.series.values())))}")
    times = [{"worker": str(w.worker)} | {kind: percent(x) for kind, x in w.shares.items()} for w in run.workers]
    for title, rows in {"Recent time": times, **tables(run)}.items():
        if rows:
            shown = table(title, *rows[0])
            for row in rows:
                shown.add_row(*map(_plain, row.values()))
            yield from ("", shown)
    yield ""
    for mark in run.timeline[-6:]:
        at = f"round {mark.at:.0f}" if run.axis == "round" else duration(mark.at)
        yield _plain(f"{at:>10}  {mark.text}", "red" if mark.kind == "failure" else "")
    yield from (_plain(note, "dim") for note in run.notes)


def _plain(text: str, style: str = "") -> Text:
    """Keep markup and control sequences in a run's text from reaching the terminal."""
    return Text.assemble((CONTROL.sub("", text.replace("\n", " ")), style))


def _sparkline(points: Points) -> str:
    width = 1 + len(points) // 34
    values = [fmean(y for _, y in points[i : i + width]) for i in range(0, len(points), width)]
    low, high = min(0, *values), max(values)
    bars = "".join(BARS[round((value - low) / (high - low or 1) * 7)] for value in values)
    return f"{number(points[0][1])} {bars} {number(points[-1][1])}"
