"""The text that the terminal and the page have in common."""

from __future__ import annotations

from collections.abc import Callable

from paceline.artifacts.watch.snapshot import FIGURES, Snapshot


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
    return {title: rows for title, rows in (("Workers", workers), ("Servers", servers)) if rows}
