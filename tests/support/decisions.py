"""Compare what the coordinator has decided in a simulation and in a real run."""

import json
import os
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import Any

from paceline.errors import JobError
from paceline.simulate import Simulation

Action = tuple[Any, ...]
"""A coordinator decision, for comparing runs: ("update", ((worker, step, weight, staleness), ...)), ("discard", worker,
step, weight, reason), ("join", worker), ("leave", worker) or ("epoch", epoch, used, skipped)."""


def from_folder(run_folder: str | os.PathLike[str]) -> list[Action]:
    """Return a real run's decisions in the form of `decisions`. Raise JobError if it has no event log."""
    file = Path(run_folder) / "events" / "server-0.jsonl"
    if not file.exists():
        raise JobError(f"{os.fspath(run_folder)!r} is not a run folder", "give runs/NAME, a folder with events in it")
    rows = [json.loads(line) for line in file.read_text("utf-8").splitlines()]
    return _decisions((row["kind"], row) for row in rows)


def _decisions(records: Iterable[tuple[str, dict[str, Any]]]) -> list[Action]:
    actions: list[Action] = []
    for kind, fields in records:
        match kind:
            case "update":
                actions.append((kind, tuple(tuple(part) for part in fields["parts"])))
            case "discard":
                actions.append((kind, *(fields[key] for key in ("worker", "step", "weight", "reason"))))
            case "epoch":
                actions.append((kind, *(fields[key] for key in ("epoch", "used", "skipped"))))
            case "join" | "leave":
                actions.append((kind, fields["worker"]))
    rows = [(kind, list(row)) for kind, row in groupby(actions, key=lambda action: action[0])]
    return [action for kind, row in rows for action in (sorted(row) if kind in ("join", "leave") else row)]


def decisions(run: Simulation) -> list[Action]:
    """Return the decisions in order, without times. Consecutive joins or leaves are sorted by rank."""
    return _decisions((kind, fields) for _, kind, fields in run.log)
