"""The steps of a round that differential privacy replaces: sampling, clipping, averaging and stopping."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from paceline.federated.privacy.clipping import clip
from paceline.federated.server import sampling
from paceline.federated.server.aggregation import Total
from paceline.federated.server.state import State
from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout

BUDGET_SPENT = "privacy budget spent"
NOT_COVERED = ("metrics", "initial weights", "participation", "data set sizes", "timing")
"""What a run discloses without noise. Every event that states an ε lists it."""


class Mechanism:
    """Seeded sampling and a plain weighted mean. A subclass keeps its durable values in `state.privacy`."""

    def __init__(self, settings: Settings, state: State) -> None:
        self.settings, self.state = settings, state
        self.exhausted: set[str] = set()
        """The clients that have refused their last update because of a privacy budget."""

    def stop_reason(self) -> str:
        """Return why no further round may start, or an empty string."""
        if not self.exhausted:
            return ""
        # Below the threshold, the other clients would spend their budgets on rounds that cannot change the model.
        enrolled = self.state.clients.keys() - self.state.revoked
        needed = self.settings.threshold(min(self.settings.clients_per_round or len(enrolled), len(enrolled)))
        return BUDGET_SPENT if len(enrolled - self.exhausted) < needed else ""

    def generator(self, number: int) -> np.random.Generator:
        """Return the random source for the cohort of round `number`."""
        return np.random.default_rng([self.settings.seed, number])

    def sample(self, candidates: Sequence[str], number: int) -> list[str]:
        """Return the cohort of round `number`."""
        if self.settings.sampling == "poisson":
            return sampling.poisson(candidates, self.settings.sampling_rate, self.generator(number))
        return sampling.fixed(candidates, self.settings.clients_per_round, self.generator(number))

    def announced(self, cohort: int) -> int:
        """Return the cohort size that clients are told."""
        return cohort

    def note_epsilon(self, client: str, epsilon: float) -> None:
        """Keep the largest example-level ε that a site has stated, or None once an update had no guarantee."""
        self.exhausted.discard(client)
        if (largest := self.state.privacy.get("example_epsilon", 0.0)) is not None:
            self.state.privacy["example_epsilon"] = max(largest, epsilon) if 0 <= epsilon < math.inf else None

    def clip(self, vector: np.ndarray, layout: UpdateLayout) -> np.ndarray:
        """Bound one client's validated update, possibly in place."""
        return clip(vector, layout, self.settings)

    def average(self, total: Total, layout: UpdateLayout) -> np.ndarray | None:
        """Return the average update, or None to leave the model unchanged. Called once for every round."""
        return total.vector / total.weight if total.weight and total.updates >= self.settings.min_clients else None

    def report(self) -> dict[str, Any]:
        """Return further fields for the `round` and `finish` events."""
        spent = self.state.privacy.get("example_epsilon")
        return self._guarantee(example_epsilon=spent) if spent else {}

    def _guarantee(self, **spent: float) -> dict[str, Any]:
        return {**spent, "delta": self.settings.delta, "not_covered": NOT_COVERED}
