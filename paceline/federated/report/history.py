"""Read the server's event log in one pass. Events of single clients are summed, because there can be millions."""

import math
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

from paceline.federated.report.roster import Attendance, Roster, Sources
from paceline.store.events import event_types as ev
from paceline.store.events.event_log import Event
from paceline.store.events.reader import replay

TYPES = (
    *(ev.Resume, ev.Connected, ev.Disconnected, ev.Revoked, ev.Initial, ev.Check, ev.Statistics),
    *(ev.ClientUpdate, ev.Dropout, ev.Rejected, ev.RefusedMetric, ev.Round, ev.Evaluation, ev.Finish),
)
SETUP_PHASES = ("initialize", "check", "statistics")
POOLED_ONLY = ("auc", "balanced_accuracy")
"""A site with rows of only one class contributes to these metrics, but has no value of its own."""


class History:
    """A run's attempted rounds and evaluations. The work of a round that was interrupted and repeated counts once.

    Attributes:
        closed: The number of rounds that will not be attempted again.
        applied: The number of those that have changed the model.
        model_round: The last round that has changed the model.
        end: The event that ended the run, unless it was resumed afterwards.
        client_metrics: Each client's metrics in the last evaluation.
        busy_s: Each client's time between receiving its tasks and delivering their updates.
        failures: The number of dropouts and rejections by reason and client.
        refusals: The number of refused metric values by metric and reason, and by client.
        limits: Each client's last explanation of why its limits forbid a task.
    """

    def __init__(self, path: Path, roster: Roster) -> None:
        self.roster = roster
        self.closed = 0
        self.initial_site = ""
        self.end: ev.Finish | None = None
        self.privacy: Event = {}
        self.checks: list[Event] = []
        self.best: Event | None = None
        self.statistics: dict[str, Event] = {}
        self.client_metrics: dict[str, dict[str, float]] = {}
        self.busy_s: dict[str, float] = defaultdict(float)
        self.failures: dict[str, Counter[str]] = defaultdict(Counter)
        self.refusals: dict[str, Counter[str]] = defaultdict(Counter)
        self.limits: dict[str, str] = {}
        self.last_training = Sources()
        self.last_evaluation = Sources()
        self._best_evaluation = Sources()
        self._attempts: list[ev.Round] = []
        self._evaluations: dict[int, Event] = {}
        self._unclosed: list[ev.ClientEvent] = []
        self._weights: dict[str, dict[str, float]] = defaultdict(dict)
        self._connected_at: dict[str, float] = {}
        for event in replay(path, *TYPES):
            self._add(event)
        self.rounds: list[Event] = [each.fields | {"t": each.t} for each in self._attempts]
        self.evaluations = list(self._evaluations.values())
        self.applied = ev.applied_rounds(self._attempts, self.closed)
        statuses = {each.round: each.status for each in self._attempts}
        self.model_round = next((n for n in range(self.closed, 0, -1) if statuses.get(n, "applied") == "applied"), 0)

    def coverage(self, sources: Sources) -> dict[str, dict[str, Any]]:
        """Return `Roster.coverage` for each metric of an evaluation or a round."""
        return {metric: self.roster.coverage(sources, metric) for metric in sources.sites}

    @property
    def best_coverage(self) -> dict[str, Any] | None:
        return self.best and self.coverage(self._best_evaluation).get(self.best["metric"])

    def _add(self, event: ev.TypedEvent) -> None:
        roster = self.roster
        match event:
            case ev.Revoked():
                roster.revoked.add(roster.add(event.client))
            case ev.ClientEvent():
                event.client = roster.add(event.client)
                self._unclosed.append(event)
            case ev.Connected():
                roster.revoked.discard(roster.add(event.client))
                self._connected_at[event.client] = event.t if event.client in self._connected_at else -math.inf
            case ev.Disconnected():
                self._connected_at[roster.add(event.client)] = math.inf
            case ev.Initial():
                self.initial_site = roster.add(event.client)
            case ev.Check():
                if event.passed and not self._attempts:  # All that has kept the run from starting is repaired.
                    self.failures.clear()
                    self.limits.clear()
                clients = [roster.add(name) for name in event.clients]
                fields = {"round": event.round, "passed": event.passed, "differences": event.differences}
                self.checks.append(fields | {"clients": clients, "changed": event.changed})
            case ev.Statistics():
                self.statistics[event.name] = {key: getattr(event, key) for key in ("clients", "withheld", "masked")}
            case ev.Resume():
                self._resume(event)
            case ev.Round():
                self._close_round(event)
            case ev.Evaluation():
                self._close_evaluation(event)
            case ev.Finish():
                self._take(ev.Finish)
                self._note_privacy(event)
                self.end = event
                self.best = event.fields.get("best")
                self.closed = event.round if event.reason == "paused" else max(self.closed, event.round)

    def _resume(self, event: ev.Resume) -> None:
        self.end = None
        self._unclosed = []
        self.closed = event.round
        self._connected_at = dict.fromkeys(self._connected_at, math.inf)
        while self._attempts and self._attempts[-1].closed > event.round:  # The checkpoint is older than the log.
            self._attempts.pop()
            self.roster.attempts.pop()
        self._evaluations = {number: each for number, each in self._evaluations.items() if number <= event.round}

    def _take(self, closing: type[ev.Outcome]) -> list[ev.ClientEvent]:
        """Sum and return the clients' events that belong to an outcome. With FedBuff, training spans evaluations."""
        taken = []
        unclosed = self._unclosed
        self._unclosed = []
        for each in unclosed:
            if closing is ev.Evaluation and each.phase not in ("evaluate", *SETUP_PHASES):
                self._unclosed.append(each)
                continue
            if isinstance(each, ev.ClientUpdate):
                self.busy_s[each.client] += each.seconds
            elif isinstance(each, ev.RefusedMetric):
                self.refusals[f"{each.metric} ({each.reason})"][each.client] += 1
            else:
                self.failures[f"{ev.kind_of(type(each))} ({each.reason})"][each.client] += 1
            if isinstance(each, ev.Dropout) and each.detail:
                self.limits[each.client] = each.detail
            if each.phase not in SETUP_PHASES:
                taken.append(each)
        return taken

    def _sources(self, outcome: ev.Outcome, events: list[ev.ClientEvent]) -> Sources:
        if (offline := outcome.fields.get("offline")) is None:  # Earlier releases logged only the connections.
            started = outcome.t - outcome.fields.get("seconds", 0.0)
            seen = {each.client for each in events} | self.roster.revoked
            offline = [name for name, at in self._connected_at.items() if at > started and name not in seen]
        sources = Sources(absent={self.roster.add(name): "offline" for name in offline})
        for each in events:
            if isinstance(each, ev.RefusedMetric):
                sources.refused[each.metric, each.client] = each.reason
            elif not isinstance(each, ev.ClientUpdate):
                sources.absent[each.client] = each.reason
        return sources

    def _close_round(self, event: ev.Round) -> None:
        events = self._take(ev.Round)
        updates = [each for each in events if isinstance(each, ev.ClientUpdate)]
        self.last_training = sources = self._sources(event, events)
        sources.sites = {name: {each.client for each in updates if name in each.metrics} for name in event.metrics}
        if not self.roster.settings.uniform:
            self.roster.training_weights |= {each.client: each.weight for each in updates if each.weight is not None}
        delivered = {each.client for each in updates}
        joined = tuple(delivered) if event.status == "applied" else ()
        rejected = tuple(each.client for each in events if isinstance(each, ev.Rejected))
        self.roster.attempts.append(Attendance(event.round, joined, tuple(sources.absent.keys() - delivered), rejected))
        self._attempts.append(event)
        self.closed = event.closed
        self._note_privacy(event)

    def _close_evaluation(self, event: ev.Evaluation) -> None:
        self.last_evaluation = sources = self._sources(event, self._take(ev.Evaluation))
        self.client_metrics = event.fields.pop("clients", {})
        weights = event.fields.pop("weights", {})
        arrays = event.fields.get("arrays", {})
        sources.sites = {name: set() for name in (*event.metrics, *arrays)}
        sources.weights = self._weights
        for site, metrics in self.client_metrics.items():
            self.roster.metrics[self.roster.add(site)] = metrics, event.round
            for name in metrics.keys() & sources.sites.keys():
                sources.sites[name].add(site)
        for site, by_metric in weights.items():
            for name, weight in by_metric.items():
                self._weights[name][self.roster.add(site)] = weight
                is_pooled = name in arrays or (name.endswith(POOLED_ONLY) and name in event.metrics)
                if is_pooled and weight and (name, site) not in sources.refused:
                    sources.sites[name].add(site)
        self._evaluations[event.round] = event.fields | {"t": event.t}
        if event.is_best:
            metric = self.roster.settings.maximize or self.roster.settings.minimize
            self._best_evaluation = sources
            if metric in event.metrics:
                self.best = {"round": event.round, "metric": metric, "value": event.metrics[metric]}

    def _note_privacy(self, event: ev.Outcome) -> None:
        was_stated = "example_epsilon" in self.privacy or "withdrawn" in self.privacy
        self.privacy = event.privacy
        if was_stated and "example_epsilon" not in self.privacy:  # Earlier releases gave no reason.
            self.privacy.setdefault("withdrawn", "a later update had no privacy guarantee")
