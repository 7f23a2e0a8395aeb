"""Read the server's event log in one pass. Events of single clients are summed, because there can be millions."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path

from paceline.artifacts.events.event_log import Event, stream

PRIVACY_FIELDS = ("epsilon", "example_epsilon", "delta", "not_covered")


class History:
    """A run's closed rounds. The work of a round that was interrupted and repeated counts once.

    Attributes:
        client_metrics: Each client's metrics in the last evaluation.
        busy_s: Each client's time between receiving its tasks and delivering their updates.
        failures: The number of dropouts and rejections by reason and client.
    """

    def __init__(self, path: Path) -> None:
        self.status = "unfinished"
        self.privacy: Event = {}
        self.client_metrics: dict[str, dict[str, float]] = {}
        self.busy_s: dict[str, float] = defaultdict(float)
        self.failures: dict[str, Counter[str]] = defaultdict(Counter)
        self._open: list[Event] = []
        closed: dict[str, dict[int, Event]] = {"round": {}, "evaluation": {}}
        for event in stream(path):
            kind = event["kind"]
            if kind in ("update", "dropout", "rejected"):
                self._open.append(event)
            elif kind == "resume":
                self.status, self._open = "unfinished", []
            elif kind == "finish":
                self.status = "failed" if event["failure"] else event["reason"]
                self._close(event)
            elif kind in closed:
                closed[kind][event["round"]] = event
                if kind == "evaluation":
                    self.client_metrics = event.pop("clients", {})
                self._close(event)
        self.rounds, self.evaluations = (list(events.values()) for events in closed.values())

    def _close(self, closing: Event) -> None:
        if closing["kind"] != "evaluation":
            self.privacy = {name: closing[name] for name in PRIVACY_FIELDS if name in closing}
        for event in self._open:
            if event["kind"] == "update":
                self.busy_s[event["client"]] += event.get("seconds", 0.0)
            else:
                self.failures[f"{event['kind']} ({event['reason']})"][event["client"]] += 1
        self._open = []
