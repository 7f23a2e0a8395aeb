"""Client-level differential privacy: DP-FedAvg (McMahan et al. 2018), with noise added at the server."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paceline.errors import JobError
from paceline.federated.messages import MaskedUpdate, Update
from paceline.federated.privacy import noise
from paceline.federated.privacy.accounting import Ledger, Release
from paceline.federated.privacy.cohorts import round_release
from paceline.federated.server.aggregation import Total
from paceline.federated.server.mechanism import BUDGET_SPENT, Mechanism
from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout
from paceline.utils.log import notice


def check_first_round(settings: Settings) -> None:
    """Raise JobError if a run with noise cannot account for one round, or cannot afford it. Warn of a large δ."""
    protected = settings.clients if settings.noise_multiplier else 0
    if settings.delta * max(protected, 100) >= 1:
        fix = "keep it well below one over the number of protected clients or examples"
        notice(f"delta = {settings.delta:g} allows a complete leak with that probability, whatever ε is; {fix}")
    if settings.noise_multiplier:
        cost = Ledger().plus({round_release(settings, settings.clients): 1}).epsilon(settings.delta)
        if 0 < settings.max_epsilon < cost:
            what = f"max_epsilon = {settings.max_epsilon:g}, but one round costs ε {cost:.4g}"
            raise JobError(what, 'raise noise_multiplier, or sample fewer clients with sampling = "poisson"')


class PrivateMechanism(Mechanism):
    """The ledger is part of the state, so one atomic checkpoint holds the noisy weights and their cost."""

    @property
    def _population(self) -> int:
        """Offline and revoked clients are drawn too, so that their absence raises nobody else's chance."""
        return max(self.settings.clients, len(self.state.clients))

    @property
    def _ledger(self) -> Ledger:
        """Clients may have kept state before the server learnt of it, so that voids earlier credit as well."""
        rows = self.state.privacy.get("ledger", ())
        if self._keeps_state or self.settings.local_layers:
            rows = [(*Release(row[0]), row[3]) if row[2] else row for row in rows]
        return Ledger(rows)

    @property
    def _keeps_state(self) -> bool:
        return bool(self.state.privacy.get("keeps_state"))

    @property
    def _next_release(self) -> Release:
        return round_release(self.settings, self._population, self._keeps_state)

    def _exceeds_budget(self, release: Release) -> bool:
        settings = self.settings
        return (
            settings.max_epsilon > 0 and self._ledger.plus({release: 1}).epsilon(settings.delta) > settings.max_epsilon
        )

    def stop_reason(self) -> str:
        return BUDGET_SPENT if self._exceeds_budget(self._next_release) else super().stop_reason()

    def planned_epsilon(self) -> float:
        settings = self.settings
        left = self.settings.rounds - self.state.round
        if left <= 0:
            return 0.0
        spent, planned = (
            each.epsilon(settings.delta) for each in (self._ledger, self._ledger.plus({self._next_release: left}))
        )
        return min(planned, max(settings.max_epsilon, spent)) if settings.max_epsilon else planned

    def note_update(self, client: str, update: Update | MaskedUpdate) -> None:
        super().note_update(client, update)
        if update.traits.keeps_state:
            self.state.privacy["keeps_state"] = True

    def sample(self, candidates: Sequence[str], number: int) -> list[str]:
        settings = self.settings
        state = self.state
        self._release = self._next_release
        # The divisor is the expected cohort, because the actual one would reveal whether a client took part.
        self._divisor = settings.sampling_rate * max(settings.clients, len(state.clients) - len(state.revoked))
        size = self._population
        draws = noise.uniform(size) if settings.secret_sampling else self.generator(number).random(size)
        if settings.sampling == "fixed" and settings.clients_per_round:
            self._divisor = settings.clients_per_round
            is_drawn = draws.argsort() < settings.clients_per_round
        else:
            is_drawn = draws < settings.sampling_rate
        return [client for client in candidates if is_drawn[state.clients[client]]]

    def announced(self, cohort: int) -> int:
        return self.settings.cohort_size if self._release.rate < 1 else cohort

    def average(self, total: Total, layout: UpdateLayout) -> np.ndarray | None:
        settings = self.settings
        count = layout.buffers_start
        if self._release.population and self._keeps_state:  # An update of this round has revealed that.
            self._release = Release(settings.noise_multiplier)
            if self._exceeds_budget(self._release):
                return None
        # With credit for sampling, even an empty round gets noise: unchanged weights would reveal the cohort.
        if self._release.rate == 1 and len(total.clients) < settings.min_clients:
            return None
        self.state.privacy["ledger"] = self._ledger.plus({self._release: 1}).rows
        noisy = np.zeros(layout.size)  # Buffers keep their initial values.
        noisy[:count] = total.vector[:count]
        noisy[:count] += noise.gaussian(count, settings.noise_multiplier * settings.clip_norm).numpy()
        return noisy / self._divisor

    def report(self) -> dict[str, Any]:
        return super().report() | self._guarantee(epsilon=self._ledger.epsilon(self.settings.delta))
