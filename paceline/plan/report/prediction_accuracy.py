"""Summarize the prediction errors that past runs recorded in `runs/ledger.jsonl`."""

import codecs
import os
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
from rich.table import Table

from paceline.errors import JobError
from paceline.monitor.report.summary_tables import table
from paceline.store.events.cpu_steal import STEAL_THRESHOLD

AXES = ("host", "via", "link", "policy", "placement")
FIGURES = {
    "step_s": "step",
    "bytes_out": "sent",
    "worker_peak_bytes": "worker's memory",
    "server_peak_bytes": "server's memory",
}


def read_ledger(path: str | os.PathLike[str]) -> list[dict[str, Any]]:
    """Read a ledger file or runs folder, skipping malformed lines. Raises JobError if there is no ledger."""
    file = Path(path)
    file = file / "ledger.jsonl" if file.is_dir() else file
    try:
        lines = file.read_bytes().removeprefix(codecs.BOM_UTF8).splitlines()
    except OSError as error:
        fix = "run `paceline bench`: runs record predictions only if the working directory has a hardware.toml"
        raise JobError(f"no ledger {os.fspath(path)!r}: {error.strerror}", fix) from None
    rows = []
    for line in lines:
        try:
            row = msgspec.json.decode(line)
        except msgspec.DecodeError, RecursionError, UnicodeError:
            continue
        if isinstance(row, dict) and isinstance(row.get("axes"), dict) and isinstance(row.get("errors"), dict):
            rows.append(row)
    return rows


def ledger_table(path: str | os.PathLike[str]) -> Table:
    """Tabulate the median absolute error and the worst signed error (positive: overestimate) for each of AXES."""
    groups: dict[str, list[dict[str, float]]] = defaultdict(list)
    for row in read_ledger(path):
        axes = {"host": "disturbed" if row.get("stolen", 0.0) > STEAL_THRESHOLD else "undisturbed", **row["axes"]}
        for name in ("all runs", *(f"{axis} {axes.get(axis, 'unknown')}" for axis in AXES)):
            groups[name].append(row["errors"])
    shown = table("Predicted against measured: median and worst error", "", "runs", *FIGURES.values())
    order = ["all runs", *sorted((name for name in groups if name != "all runs"), key=_place)]
    for name in order:
        if rows := groups.get(name):
            shown.add_row(name, str(len(rows)), *(_cell([r[key] for r in rows if key in r]) for key in FIGURES))
    return shown


def _place(name: str) -> tuple[int, str]:
    return AXES.index(name.partition(" ")[0]), name


def _cell(errors: list[float]) -> str:
    """
    >>> _cell([0.01, -0.3]), _cell([])
    ('15.5%, -30.0%', '-')
    """
    if not errors:
        return "-"
    return f"{100 * median(map(abs, errors)):.1f}%, {100 * max(errors, key=abs):+.1f}%"
