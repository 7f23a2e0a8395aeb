"""The text that the terminal and the page have in common."""

import re
from collections.abc import Callable

from paceline.monitor.report.summary_tables import in_bytes
from paceline.monitor.watch.snapshot import FIGURES, MemoryState, PipelineState, RankState, Snapshot

ABOUT_WORKERS = ("worker", "staleness", "sent", "received", "sent_bytes", "received_bytes")
"""The columns and figures that say nothing about machines that form one worker."""


def number(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.4g}"


def percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.0%}"


def duration(seconds: float) -> str:
    for unit, scale, least_s in (("h", 3600, 7200), ("min", 60, 120), ("s", 1, 1)):
        if seconds >= least_s:
            return f"{seconds / scale:.1f} {unit}"
    return f"{seconds * 1000:.1f} ms"


def process_name(run: Snapshot, name: str) -> str:
    """Return the name to show for a process. `Snapshot.memory` and Prometheus keep the given one.

    >>> [process_name(Snapshot(is_pooled=True), name) for name in ("worker 0", "worker 0, rank 1", "server 0")]
    ['machine 0', 'machine 1', 'coordinator']
    """
    if not run.is_pooled:
        return name
    return "coordinator" if name == "server 0" else re.sub(r"^worker (0, rank )?", "machine ", name)


def shown_columns(run: Snapshot, row: dict[str, str]) -> dict[str, str]:
    return {key: text for key, text in row.items() if not (run.is_pooled and key in ABOUT_WORKERS)}


def headline(run: Snapshot) -> dict[str, str]:
    """Return the run's figures as text, by label."""
    formats: dict[str, Callable[[float], str]] = {
        "training_seconds": duration,
        "sent_bytes": in_bytes,
        "received_bytes": in_bytes,
        "machine_bytes": in_bytes,
    }
    labels = shown_columns(run, FIGURES)
    return {label: formats.get(key, number)(run.figures[key]) for key, label in labels.items() if key in run.figures}


def tables(run: Snapshot) -> dict[str, list[dict[str, str]]]:
    """Return the rows of each table that has any, by title."""
    has_pipeline = any(w.bubble is not None for w in run.workers)
    workers = [
        {
            "worker": str(w.worker),
            "status": w.status,
            "steps": number(w.steps),
            "loss": number(w.loss),
            "step time": duration(w.step_s),
            "staleness": f"{w.staleness:.1f}",
            "sent": in_bytes(w.bytes_out),
            "received": in_bytes(w.bytes_in),
            **({"pipeline bubble": percent(w.bubble)} if has_pipeline else {}),
        }
        for w in run.workers
    ]
    servers = [
        {
            "server": str(s.server),
            "busy": percent(s.busy),
            "sent": in_bytes(s.bytes_out),
            "received": in_bytes(s.bytes_in),
        }
        for s in run.servers
    ]
    found = {"Workers": workers, "Servers": servers}
    if run.is_pooled:
        found = {"Training": [shown_columns(run, row) for row in workers]}
    found["Ranks"] = [_rank_row(each, run.is_over) for each in run.ranks]
    found["Memory"] = [_memory_row(run, each) for each in run.memory]
    return {title: rows for title, rows in found.items() if rows}


def _rank_row(state: RankState, is_over: bool) -> dict[str, str]:
    row = {
        "rank": str(state.rank),
        "host": state.host,
        "calls": number(state.calls),
        "sent": in_bytes(state.bytes_out),
        "received": in_bytes(state.bytes_in),
        "waiting": percent(state.waiting),
        "most for": "-" if state.waits_most_for is None else f"rank {state.waits_most_for}",
    }
    if not is_over:
        missing = ", ".join(map(str, state.missing))
        row["now"] = f"waits for rank {missing} at {state.call}" if state.call else "computing"
    return row


def ranks_summary(run: Snapshot) -> str:
    """Return the closing lines of a run with `ddp`."""
    lines = [f"The program has finished ({run.settings})."]
    if run.ranks:
        seconds = duration(run.figures["training_seconds"])
        lines[0] += f" Its ranks sent each other {in_bytes(run.figures['sent_bytes'])} in {seconds}."
    lines += [f"{each.title}. {each.evidence} {each.advice}" for each in run.findings]
    return "\n".join(lines)


def _memory_row(run: Snapshot, state: MemoryState) -> dict[str, str]:
    has_devices = any(each.devices for each in run.memory)
    devices = ", ".join(
        f"{each.name} {in_bytes(each.used_bytes)} of {in_bytes(each.total_bytes)}" for each in state.devices
    )
    return {
        "process": process_name(run, state.process),
        "host": state.host,
        "resident": in_bytes(state.resident_bytes),
        "available": f"{in_bytes(state.available_bytes)} of {in_bytes(state.total_bytes)}",
        **({"device": devices or "-"} if has_devices else {}),
    }


def pipeline_tables(run: Snapshot) -> dict[str, list[dict[str, str]]]:
    """Return the stages of each of `run.pipelines`, by title."""
    return {_pipeline_title(run, each): _stage_rows(run, each) for each in run.pipelines}


def _pipeline_title(run: Snapshot, state: PipelineState) -> str:
    bubble = f"bubble {percent(state.bubble)} of {duration(state.seconds)}"
    owner = "" if run.is_pooled else f" of worker {state.worker}"
    return f"Pipeline{owner}, step {state.step:,}: {bubble}"


def _stage_rows(run: Snapshot, state: PipelineState) -> list[dict[str, str]]:
    return [
        {
            "stage": str(number),
            "machine" if run.is_pooled else "rank": str(stage.rank),
            **({"host": stage.host, "blocks": stage.blocks} if any(each.host for each in state.stages) else {}),
            "idle": percent(stage.idle),
        }
        for number, stage in enumerate(state.stages)
    ]
