"""The progress lines and the text report."""

from __future__ import annotations

import contextlib
import math
import statistics
import sys
import time
from collections.abc import Collection
from typing import Any

from paceline.costs.units import Bytes, Seconds
from paceline.federated.settings import Settings

LINES, INTERVAL_S = 20, 2.0
"""A fast run prints about `LINES` rounds. A slower one prints a round whenever `INTERVAL_S` have passed."""

EPSILONS = {"epsilon": "client-level ε", "example_epsilon": "example-level ε"}
MAX_NAMES = 4


class Progress:
    """Prints rounds to stderr as they close. Add it to `RunFolder.listeners`."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._printed_s = settings, -math.inf
        self._round: dict[str, Any] = {}
        self._evaluation: dict[str, float] = {}
        self._rejected: set[str] = set()

    def __call__(self, kind: str, event: dict[str, Any]) -> None:
        if kind == "round":
            self._round, self._evaluation, every = event, {}, self._settings.evaluate_every
            if not every or (event["round"] % every and event["round"] < self._settings.rounds):
                self._show_round()
        elif kind == "evaluation":
            self._evaluation = event["metrics"]
            self._show_round()
        elif kind == "rejected" and event["client"] not in self._rejected:
            self._rejected.add(event["client"])
            _print(f"round {event['round']}: rejected the update of client {event['client']}: {event['reason']}")
        elif kind == "finish":
            self._show_round(is_last=True)
            if event["reason"] != "completed":
                _print(f"stopped after round {event['round']}: {event['reason']}")

    def _show_round(self, is_last: bool = False) -> None:
        event, total = self._round, self._settings.rounds
        is_due = is_last or time.monotonic() - self._printed_s >= INTERVAL_S
        if not event or (not is_due and event["round"] % math.ceil(total / LINES)):
            return
        parts = [f"round {event['round']:{len(str(total))}}/{total}", f"{event['updates']}/{event['sampled']} updates"]
        if event["status"] != "applied":
            parts.append(f"model unchanged ({event['status']})")
        for prefix, metrics in (("train ", event["metrics"]), ("", self._evaluation)):
            parts += [f"{prefix}{name} {value:#.4g}" for name, value in metrics.items()][:MAX_NAMES]
        _print("  ".join([*parts, privacy(event)]).rstrip())
        self._round, self._printed_s = {}, time.monotonic()


def privacy(event: dict[str, Any]) -> str:
    spent = ", ".join(f"{label} {event[key]:.4g}" for key, label in EPSILONS.items() if event.get(key) is not None)
    return spent and f"{spent} at δ {event['delta']:g} (weights only)"


def headline(summary: dict[str, Any]) -> str:
    kind = "simulated clients" if summary["simulated"] else "sites"
    return "{algorithm}, {clients:,} {kind}, {rounds:,} rounds: {status}".format(kind=kind, **summary)


def report(summary: dict[str, Any]) -> str:
    """Format the result of `FederatedRun.summary`."""
    rows = []
    for name, mean in summary["metrics"].items():
        values = [metrics[name] for metrics in summary["client_metrics"].values() if name in metrics]
        rows.append((name, f"{mean:.4g}" + (f"; across clients {_spread(values)}" if values else "")))
    rows += [(f"train {name}", f"{mean:.4g}") for name, mean in summary["training_metrics"].items()]
    rows = rows or [("metrics", "none; clients declare them with worker.report()")]
    rows += [
        ("privacy", privacy(summary)),
        ("rounds", ", ".join(f"{count:,} {status}" for status, count in summary["outcomes"].items())),
        ("updates", "{updates:,} of {sampled:,}; {dropouts:,} dropouts, {rejected:,} rejected".format(**summary)),
        ("traffic", f"{Bytes(summary['bytes_up'])} up, {Bytes(summary['bytes_down'])} down"),
        ("virtual time" if summary["simulated"] else "time", str(Seconds(summary["seconds"]))),
        ("busy seconds", _spread(summary["busy_s"].values())),
    ]
    for reason, clients in summary["failures"].items():
        more = f" and {len(clients) - MAX_NAMES:,} more" if len(clients) > MAX_NAMES else ""
        rows.append(("failures", f"{sum(clients.values()):,} × {reason}: {', '.join([*clients][:MAX_NAMES])}{more}"))
    rows.append(("folder", summary["folder"]))
    return "\n".join([headline(summary), *(printable(f"  {name:<14} {value}") for name, value in rows if value)])


def printable(text: str) -> str:
    """Replace control characters, because clients choose the names of their metrics."""
    return "".join(character if character.isprintable() else "?" for character in text)


def _spread(values: Collection[float]) -> str:
    return f"min {min(values):.4g}, median {statistics.median(values):.4g}, max {max(values):.4g}" if values else ""


def _print(line: str) -> None:
    with contextlib.suppress(OSError):  # A closed terminal must not end the run.
        print(printable(line), file=sys.stderr, flush=True)
