"""The steps of a round that differential privacy replaces: sampling, clipping, averaging and stopping."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from paceline.federated.messages import MaskedUpdate, Update
from paceline.federated.privacy.clipping import clip
from paceline.federated.server import sampling
from paceline.federated.server.aggregation import Total
from paceline.federated.server.state import State
from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout

BUDGET_SPENT = "privacy budget spent"
NOT_COVERED = ("metrics", "initial weights", "participation", "data set sizes", "timing")
"""What a run discloses without noise. Every event that states an ε lists it."""
WITHDRAWN = "site {} has sent an update without Opacus's noise, in this study or an earlier one, or has lost its ledger"


class Mechanism:
    """Seeded sampling and a plain weighted mean. A subclass keeps its durable values in `state.privacy`."""

    def __init__(self, settings: Settings, state: State) -> None:
        self.settings = settings
        self.state = state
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

    def planned_epsilon(self) -> float:
        """Return the most client-level ε that the run can have spent at its end, or 0 without such a guarantee."""
        return 0.0

    def generator(self, number: int) -> np.random.Generator:
        """Return the random source for the cohort of round `number`. Each attempt has another."""
        return np.random.default_rng(
            [self.settings.seed, number, *([2, self.state.attempt] if self.state.attempt else [])]
        )

    def sample(self, candidates: Sequence[str], number: int) -> list[str]:
        """Return the cohort of round `number`."""
        if self.settings.sampling == "poisson":
            return sampling.poisson(candidates, self.settings.sampling_rate, self.generator(number))
        return sampling.fixed(candidates, self.settings.clients_per_round, self.generator(number))

    def announced(self, cohort: int) -> int:
        """Return the cohort size that clients are told."""
        return cohort

    def note_update(self, client: str, update: Update | MaskedUpdate) -> None:
        """Keep the largest example-level ε that a site has stated, or None once an update had no guarantee.

        An update that is late, invalid or part of a void round has left its site too, so it counts.
        """
        privacy = self.state.privacy
        is_covered = 0 <= update.epsilon < math.inf
        if update.traits.has_budget:
            privacy["has_budgets"] = True
        if update.ledgers:
            self.state.ledgers[client] = update.ledgers
        if isinstance(update, Update) and not update.weight:
            return
        self.exhausted.discard(client)
        if is_covered or any(row[0] for example, _ in update.ledgers.values() for row in example):
            privacy["uses_opacus"] = True
        if (largest := privacy.get("example_epsilon", 0.0)) is not None:
            privacy["example_epsilon"] = max(largest, update.epsilon) if is_covered else None
            if not is_covered:
                privacy["withdrawn"] = WITHDRAWN.format(client)
                privacy["uses_opacus"] = bool(largest or privacy.get("uses_opacus"))

    def clip(self, vector: np.ndarray, layout: UpdateLayout) -> np.ndarray:
        """Bound one client's validated update, possibly in place."""
        return clip(vector, layout, self.settings)

    def average(self, total: Total, layout: UpdateLayout) -> np.ndarray | None:
        """Return the average update, or None to leave the model unchanged. Called once for every round."""
        return total.vector / total.weight if total.weight and total.updates >= self.settings.min_clients else None

    def report(self) -> dict[str, Any]:
        """Return further fields for the `round` and `finish` events."""
        privacy = self.state.privacy
        if spent := privacy.get("example_epsilon"):
            return self._guarantee(example_epsilon=spent)
        return {"withdrawn": privacy["withdrawn"]} if "withdrawn" in privacy and privacy["uses_opacus"] else {}

    def _guarantee(self, **spent: float) -> dict[str, Any]:
        optional = {"statistics": self.state.statistics, "the choice of the best round": self.settings.best_metric}
        not_covered = (*NOT_COVERED, *(name for name, is_used in optional.items() if is_used))
        return {**spent, "delta": self.settings.delta, "not_covered": not_covered}
