"""Show snapshots in the terminal."""

import time
from collections.abc import Iterator

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from paceline.monitor.live.progress import CONTROL
from paceline.monitor.report.summary_tables import table
from paceline.monitor.watch.curves import mean
from paceline.monitor.watch.formatting import (
    duration,
    headline,
    number,
    percent,
    pipeline_tables,
    shown_columns,
    tables,
)
from paceline.monitor.watch.monitor import REFRESH_S, Monitor
from paceline.monitor.watch.snapshot import Chart, Snapshot

BARS = "▁▂▃▄▅▆▇█"
MAX_CHARTS = 8
TITLE_WIDTH = 24
PROGRESS_WIDTH = 20


def follow(monitor: Monitor, console: Console) -> None:
    """Redraw until the run has ended."""
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while not (run := monitor.latest()).is_over:
            live.update(render(run), refresh=True)
            time.sleep(0.1 if run.scanning else REFRESH_S)


def render(run: Snapshot) -> Group:
    return Group(*_sections(run))


def _sections(run: Snapshot) -> Iterator[RenderableType]:
    state = f"{run.state}: {run.detail}" if run.detail else run.state
    yield _plain(state, "bold yellow" if run.state in ("paused", "restarting", "silent") else "bold")
    yield _plain(f"{run.name} ({run.settings})")
    if run.progress is not None:
        filled = int(PROGRESS_WIDTH * (run.progress.ratio or 0))
        bar = "" if run.progress.ratio is None else "█" * filled + "░" * (PROGRESS_WIDTH - filled) + " "
        yield _plain(f"{bar}{run.progress}")
    yield _plain(" | ".join(f"{label} {value}" for label, value in headline(run).items()))
    yield from (_plain(line, "red") for line in run.error.splitlines())
    yield ""
    for finding in run.findings:
        yield _plain(f"{finding.title}. ", "bold yellow") + _plain(f"{finding.evidence} {finding.advice}")
    if run.verdict:
        yield _plain(run.verdict)
    yield ""
    learning = [chart for chart in run.charts if chart.kind != "system"]
    for chart in learning[:MAX_CHARTS] + [chart for chart in run.charts if chart.kind == "system"][:1]:
        name = _plain(chart.title)
        name.truncate(TITLE_WIDTH, overflow="ellipsis", pad=True)
        yield name + _plain(f" {_sparkline(chart)}")
    if learning[MAX_CHARTS:]:
        yield _plain(f"--web and --json show {len(learning) - MAX_CHARTS:,} more.", "dim")
    times = [{"worker": str(w.worker)} | {kind: percent(x) for kind, x in w.shares.items()} for w in run.workers]
    times = [shown_columns(run, row) for row in times]
    for title, rows in {"Recent time": times, **tables(run), **pipeline_tables(run)}.items():
        if rows:
            shown = table(title, *rows[0])
            shown.min_width = len(title)
            for row in rows:
                shown.add_row(*map(_plain, row.values()))
            yield from ("", shown)
    if run.choice:
        yield from map(_plain, ["", *run.choice])
    yield ""
    for mark in run.timeline[-6:]:
        at = f"round {mark.at:.0f}" if run.axis == "round" else duration(mark.at)
        yield _plain(f"{at:>10}  {mark.text}", "red" if mark.kind == "failure" else "")
    yield from (_plain(note, "dim") for note in run.notes)


def _plain(text: str, style: str = "") -> Text:
    """Keep markup and control sequences in a run's text from reaching the terminal."""
    return Text.assemble((CONTROL.sub("", text.replace("\n", " ")), style))


def _sparkline(chart: Chart) -> str:
    if not (ys := [y for _, y in next(iter((chart.by_step or chart.series).values()), [])]):
        return number(chart.last)
    width = 1 + len(ys) // 34
    halves = [mean(ys[i : i + width]) / 2 for i in range(0, len(ys), width)]  # Their differences cannot overflow.
    low = min(halves if chart.kind == "metric" else [0, *halves])
    high = max(halves)
    bars = "".join(BARS[round((value - low) / (high - low or 1) * 7)] for value in halves)
    return f"{number(ys[0])} {bars} {number(ys[-1] if chart.last is None else chart.last)}"
