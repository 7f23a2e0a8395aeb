"""Read the server's event log in one pass. Events of single clients are summed, because there can be millions."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.event_log import Event
from paceline.artifacts.events.reader import replay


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
        unclosed: list[ev.ClientEvent] = []
        rounds, evaluations = dict[int, Event](), dict[int, Event]()
        types = ev.ClientUpdate, ev.Dropout, ev.Rejected, ev.Resume, ev.Round, ev.Evaluation, ev.Finish
        for event in replay(path, *types):
            match event:
                case ev.ClientEvent():
                    unclosed.append(event)
                    continue
                case ev.Resume():
                    self.status, unclosed = "unfinished", []
                case ev.Round():
                    self.privacy, rounds[event.round] = event.privacy, event.fields | {"t": event.t}
                case ev.Evaluation():
                    self.client_metrics = event.fields.pop("clients", {})
                    evaluations[event.round] = event.fields | {"t": event.t}
                case ev.Finish():
                    self.privacy, self.status = event.privacy, "failed" if event.failure else event.reason
            for each in unclosed:
                if isinstance(each, ev.ClientUpdate):
                    self.busy_s[each.client] += each.seconds
                else:
                    self.failures[f"{ev.kind_of(type(each))} ({each.reason})"][each.client] += 1
            unclosed = []
        self.rounds, self.evaluations = list(rounds.values()), list(evaluations.values())
