"""Combine updates and metrics so that the result does not depend on their order of arrival."""

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

from paceline.federated.messages import Metrics
from paceline.federated.settings import Settings

MAX_WEIGHT = 2.0**53


@dataclass
class Total:
    """The weighted sum of a round's update vectors, the sum of their weights, and the clients that it includes."""

    vector: np.ndarray
    weight: float = 0.0
    clients: list[str] = field(default_factory=list)
    empty: int = 0
    """The number of those clients that have no data. A secure sum cannot tell which they are."""

    @property
    def updates(self) -> int:
        """The number of updates with a positive weight."""
        return len(self.clients) - self.empty


class Aggregator:
    """Sums updates in the order of the cohort. An update is held only until its predecessors are in or dropped.

    The robust aggregators hold all updates, and their `Total` counts the estimate once for each client.
    """

    def __init__(self, settings: Settings, size: int, cohort: Iterable[str]) -> None:
        self._trim = {"mean": None, "median": 0.5, "trimmed_mean": settings.trim}[settings.aggregator]
        self._order = deque(cohort)
        self._early: dict[str, tuple[np.ndarray | None, float]] = {}
        self._held: list[np.ndarray] = []
        self._total = Total(np.zeros(size))

    def add(self, client: str, vector: np.ndarray | None = None, weight: float = 0.0) -> None:
        """Take ownership of a client's vector, or note that it has none. Call this once for each client."""
        self._early[client] = vector, weight
        while self._order and self._order[0] in self._early:
            vector, weight = self._early.pop(client := self._order.popleft())
            if vector is None or not weight:
                continue
            self._total.weight += weight
            self._total.clients.append(client)
            if self._trim is None:
                vector *= weight
                self._total.vector += vector
            else:
                self._held.append(vector)

    def total(self) -> Total:
        if self._trim is not None and self._held:
            rows = np.stack(self._held)
            self._held = []
            rows.sort(axis=0)
            dropped = min(math.ceil(round(self._trim * len(rows), 9)), (len(rows) - 1) // 2)
            self._total.vector = rows[dropped : len(rows) - dropped].mean(axis=0) * self._total.weight
        return self._total


def usable(metrics: Metrics) -> Metrics:
    """Return the metrics that have a finite mean and a positive weight."""
    return {name: pair for name, pair in metrics.items() if 0 < pair[1] <= MAX_WEIGHT and abs(pair[0]) < 1e200}


def refusals(metrics: Metrics) -> dict[str, str]:
    """Return the reason for each metric that has a weight, but is not usable."""
    valid = usable(metrics)
    return {
        name: f"{mean} is not finite or too large" if 0 < weight <= MAX_WEIGHT else f"its weight is {weight}"
        for name, (mean, weight) in metrics.items()
        if weight and name not in valid
    }


def means(metrics: Metrics) -> dict[str, float]:
    return {name: mean for name, (mean, _) in usable(metrics).items()}


def average_metrics(reports: Iterable[Metrics]) -> dict[str, float]:
    """Return each metric's weighted mean over the clients that have a value for it.

    >>> average_metrics([{"accuracy": (1.0, 1)}, {"accuracy": (0.5, 9)}, {"accuracy": (math.nan, 0), "f1": (0, 0)}])
    {'accuracy': 0.55}
    """
    pairs = defaultdict(list)
    for report in reports:
        for name, pair in usable(report).items():
            pairs[name].append(pair)
    return {
        name: math.fsum(mean * weight for mean, weight in found) / math.fsum(weight for _, weight in found)
        for name, found in sorted(pairs.items())
    }
