"""Which sites took part in which rounds, and how much of the federation's data stands behind a metric."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from paceline.federated.settings import Settings


class Attendance(NamedTuple):
    """The sites of one attempt at a round. None has `joined` an attempt that was not applied."""

    round: int
    joined: tuple[str, ...]
    missed: tuple[str, ...]
    rejected: tuple[str, ...]


@dataclass
class Sources:
    """The origin of the metrics of one evaluation or round.

    Attributes:
        sites: By metric, the sites whose values it includes.
        weights: By metric, the last known weight of each site, also of those that it leaves out.
        refused: Why a site's value was left out, by metric and site.
        absent: Why a site gave no answer.
    """

    sites: dict[str, set[str]] = field(default_factory=dict)
    weights: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    refused: dict[tuple[str, str], str] = field(default_factory=dict)
    absent: dict[str, str] = field(default_factory=dict)


class Roster:
    """The sites of a run, as `History` finds them in its events.

    Attributes:
        names: Every known site, in the order of appearance.
        revoked: The sites that have left the federation.
        metrics: Each site's last metrics, with the round of their evaluation.
        training_weights: The weight of each site's last update.
    """

    def __init__(self, names: Iterable[str], settings: Settings) -> None:
        self.settings = settings
        self.names = {name: name for name in names}
        self.revoked: set[str] = set()
        self.attempts: list[Attendance] = []
        self.metrics: dict[str, tuple[dict[str, float], int]] = {}
        self.training_weights: dict[str, float] = {}

    @property
    def size(self) -> int:
        """The number of sites, with those that were expected and never appeared."""
        return max(self.settings.clients, len(self.names))

    def add(self, name: str) -> str:
        """Note a site, and return the one copy of its name that all attempts share."""
        return self.names.setdefault(name, name)

    def sites(self) -> dict[str, dict[str, Any]]:
        """Return `FederatedRun.sites`. A round counts once, however often it was attempted."""
        sites: dict[str, dict[str, Any]] = {}
        for name in self.names:
            metrics, number = self.metrics.get(name, ({}, None))
            counts = {"joined": 0, "missed": 0, "rejected": 0}
            sites[name] = counts | {"revoked": name in self.revoked, "metrics": metrics, "metrics_round": number}
        by_round = defaultdict(list)
        for attempt in self.attempts:
            by_round[attempt.round].append(attempt)
        for attempts in by_round.values():
            joined = set(attempts[-1].joined)
            rejected = {name for each in attempts for name in each.rejected}
            missed = {name for each in attempts for name in each.missed} - joined - rejected
            for key, names in (("joined", joined), ("missed", missed), ("rejected", rejected)):
                for name in names:
                    sites[name][key] += 1
        return sites

    def coverage(self, sources: Sources, metric: str) -> dict[str, Any]:
        """Describe what a metric rests on.

        Returns:
            The number of its `sites`, `of` how many, why each other one is `missing`, and its `share` of the data.
            The share's `basis` is the metric's own weights or, if one of those is unknown, the training weights. The
            share is None if one of those is unknown too. Revoked sites are not missing.
        """
        present = sources.sites.get(metric, set())
        unnamed = self.size - len(self.names)
        missing = {
            name: sources.refused.get((metric, name)) or sources.absent.get(name, "no value")
            for name in self.names
            if name not in present and name not in self.revoked
        }
        share = None if missing or unnamed else 1.0
        basis = "data"
        for label, weights in (("data", sources.weights.get(metric, {})), ("training data", self.training_weights)):
            known = [weights[name] for name in (*present, *missing) if name in weights]
            # Weights of 1 are the default of `worker.report` and the result of uniform averaging, not amounts of data.
            if share is None and not unnamed and len(known) == len(present) + len(missing) and set(known) - {0, 1}:
                share = math.fsum(weights[name] for name in present) / math.fsum(known)
                basis = label
        total = len(present) + len(missing) + unnamed
        return {"sites": len(present), "of": total, "share": share, "basis": basis, "missing": missing}
