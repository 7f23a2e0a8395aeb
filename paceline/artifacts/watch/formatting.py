"""The text that the terminal and the page have in common."""

from __future__ import annotations

from collections.abc import Callable

from paceline.artifacts.watch.snapshot import FIGURES, MemoryState, PipelineState, Snapshot


def number(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.4g}"


def percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.0%}"


def duration(seconds: float) -> str:
    for unit, scale, least_s in (("h", 3600, 7200), ("min", 60, 120), ("s", 1, 1)):
        if seconds >= least_s:
            return f"{seconds / scale:.1f} {unit}"
    return f"{seconds * 1000:.1f} ms"


def size(nbytes: float) -> str:
    for unit, scale in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= scale:
            return f"{nbytes / scale:.1f} {unit}"
    return f"{nbytes:.0f} B"


def headline(run: Snapshot) -> dict[str, str]:
    """Return the run's figures as text, by label."""
    formats: dict[str, Callable[[float], str]] = {
        "training_seconds": duration,
        "sent_bytes": size,
        "received_bytes": size,
        "machine_bytes": size,
    }
    return {label: formats.get(key, number)(run.figures[key]) for key, label in FIGURES.items() if key in run.figures}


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
            "sent": size(w.bytes_out),
            "received": size(w.bytes_in),
            **({"pipeline bubble": percent(w.bubble)} if has_pipeline else {}),
        }
        for w in run.workers
    ]
    servers = [
        {"server": str(s.server), "busy": percent(s.busy), "sent": size(s.bytes_out), "received": size(s.bytes_in)}
        for s in run.servers
    ]
    memory = [_memory_row(each, any(other.devices for other in run.memory)) for each in run.memory]
    return {title: rows for title, rows in (("Workers", workers), ("Servers", servers), ("Memory", memory)) if rows}


def _memory_row(state: MemoryState, has_devices: bool) -> dict[str, str]:
    devices = ", ".join(f"{each.name} {size(each.used_bytes)} of {size(each.total_bytes)}" for each in state.devices)
    return {
        "process": state.process,
        "host": state.host,
        "resident": size(state.resident_bytes),
        "available": f"{size(state.available_bytes)} of {size(state.total_bytes)}",
        **({"device": devices or "-"} if has_devices else {}),
    }


def pipeline_tables(run: Snapshot) -> dict[str, list[dict[str, str]]]:
    """Return the stages of each of `run.pipelines`, by title."""
    return {_pipeline_title(each): _stage_rows(each) for each in run.pipelines}


def _pipeline_title(state: PipelineState) -> str:
    bubble = f"bubble {percent(state.bubble)} of {duration(state.seconds)}"
    return f"Pipeline of worker {state.worker}, step {state.step:,}: {bubble}"


def _stage_rows(state: PipelineState) -> list[dict[str, str]]:
    return [
        {
            "stage": str(number),
            "rank": str(stage.rank),
            **({"host": stage.host, "blocks": stage.blocks} if any(each.host for each in state.stages) else {}),
            "idle": percent(stage.idle),
        }
        for number, stage in enumerate(state.stages)
    ]
