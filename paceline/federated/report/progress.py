"""The lines that a server or a simulation prints while it runs."""

import contextlib
import math
import sys
import time
from typing import Any

from paceline.federated.report import text
from paceline.federated.settings import Settings
from paceline.utils.phrases import first_few

LINES = 20
INTERVAL_S = 2.0
"""A fast run prints about `LINES` rounds. A slower one prints a round whenever `INTERVAL_S` have passed."""


class Progress:
    """Prints rounds to stderr as they close. Add it to `RunFolder.listeners`."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._printed_s = -math.inf
        self._round: dict[str, Any] = {}
        self._offline: list[str] = []
        self._rejected: set[str] = set()
        self._refused: set[tuple[str, str]] = set()
        self._void_attempts = 0
        self._is_withdrawn = False

    def __call__(self, kind: str, event: dict[str, Any]) -> None:
        if kind == "round":
            self._round = event
            every = self._settings.evaluate_every
            if event["status"] != "applied":
                self._void_attempts += 1
                self._show_round(is_due=self._void_attempts <= LINES)
            elif not every or (event["round"] % every and event["round"] < self._settings.rounds):
                self._show_round()
        elif kind == "evaluation":
            self._show_evaluation(event)
        elif kind == "budget":
            _print(f"planned: at most {text.privacy(event)}")
        elif kind == "check":
            _print(f"check: {text.check(event)}")
        elif kind == "statistics":
            _print(f"statistics: {text.pooled(event['name'], event)}")
        elif kind == "rejected" and event["client"] not in self._rejected:
            self._rejected.add(event["client"])
            what = "answer" if event.get("phase") in ("initialize", "check", "statistics", "evaluate") else "update"
            _print(f"round {event['round']}: rejected the {what} of client {event['client']}: {event['reason']}")
        elif kind == "refused_metric":
            self._show_once(event, event["metric"], "left out the metric {metric} of client {client}: {reason}")
        elif kind == "dropout" and event.get("detail") and event["phase"] != "check":
            self._show_once(event, event["reason"], "client {client} has refused its task: {detail}")
        elif kind == "finish":
            self._show_finish(event)
        if event.get("withdrawn") and not self._is_withdrawn:
            self._is_withdrawn = True
            _print(text.withdrawal(event))

    def _show_once(self, event: dict[str, Any], subject: str, template: str) -> None:
        if len(self._refused) < LINES and (event["client"], subject) not in self._refused:
            self._refused.add((event["client"], subject))
            _print(f"round {event['round']}: {template.format_map(event)}")

    def _show_round(self, evaluation: dict[str, Any] | None = None, is_due: bool = False) -> None:
        event = self._round
        total = max(self._settings.rounds, 1)
        if not event:
            return
        offline = list(event.get("offline", ()))
        is_due = is_due or offline != self._offline or time.monotonic() - self._printed_s >= INTERVAL_S
        if not is_due and (event["status"] != "applied" or event["round"] % math.ceil(total / LINES)):
            self._round = event | {"evaluation": evaluation}  # It is still printed if the run ends here.
            return
        parts = [f"round {event['round']:{len(str(total))}}/{total}"]
        if event.get("attempt"):
            parts.append(f"attempt {event['attempt'] + 1}")
        parts.append(f"{event['updates']}/{event['sampled']} updates")
        if offline:
            parts.append(f"offline: {first_few(offline)}")
        if event["status"] != "applied":
            parts.append(f"model unchanged ({event.get('reason') or event['status']})")
        parts += _metrics(event["metrics"], "train ")
        if evaluation := evaluation or event.get("evaluation"):
            parts += _evaluated(evaluation)
        _print("  ".join([*parts, text.privacy(event)]).rstrip())
        self._round = {}
        self._offline = offline
        self._printed_s = time.monotonic()

    def _show_evaluation(self, event: dict[str, Any]) -> None:
        if self._round.get("round") == event["round"]:
            self._show_round(event, is_due=event["round"] >= self._settings.rounds)
            return
        self._show_round(is_due=True)
        if parts := _evaluated(event):
            _print("  ".join([f"evaluation after round {event['round']}" if event["round"] else "evaluation", *parts]))

    def _show_finish(self, event: dict[str, Any]) -> None:
        """A pause's cause is left to the error that follows."""
        self._show_round(is_due=True)
        if event["reason"] == "paused":
            _print(f"paused after {event['round']} of {self._settings.rounds} rounds")
        elif event["reason"] != "completed":
            _print(f"stopped after round {event['round']}: {event['reason']}")
        if event.get("best"):
            _print(f"best model: {text.best(event['best'])}")


def _evaluated(event: dict[str, Any]) -> list[str]:
    parts = _metrics(event["metrics"])
    answered = sum(map(bool, event.get("clients", {}).values()))
    asked = event["sampled"] + len(event.get("offline", ()))
    return parts + [f"(evaluated by {answered} of {asked})"] * bool(parts and answered < asked)


def _metrics(metrics: dict[str, float], prefix: str = "") -> list[str]:
    return [f"{prefix}{name} {value:#.4g}" for name, value in metrics.items()][: text.MAX_NAMES]


def _print(line: str) -> None:
    with contextlib.suppress(OSError):  # A closed terminal must not end the run.
        print(text.printable(line), file=sys.stderr, flush=True)
