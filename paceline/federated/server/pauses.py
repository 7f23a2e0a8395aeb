"""Decide whether a round that could not count is worth another attempt."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import TrainingRound
from paceline.federated.settings import Settings

MAX_COSTLY_FAILURES, MAX_COSTLY_ATTEMPTS = 2, 4
"""The most attempts in a row that may spend privacy budget for nothing: if a site has failed, and in any case."""

MAX_UNLUCKY_CLIENTS = 10
"""With client-level privacy, all clients of a few small cohorts may drop out by chance."""

DRAWS_PER_ATTEMPT = 50
"""A Poisson cohort that is too small asks nobody, so it can be drawn again more often."""

SETTINGS_FIX = "check the sites' links, raise deadline_s or clients_per_round, or lower min_clients or secure_threshold"


class Pause(NamedTuple):
    """Why a run cannot go on. All sites learn `what`, but each learns only its own cause in `blamed`."""

    what: str
    fix: str
    blamed: Mapping[str, str] = {}
    details: str = ""
    """The causes, for the server's operator."""


def because_of(what: str, fix: str, causes: Mapping[str, str]) -> Pause:
    """Return a pause that names each site with its cause."""
    names = f". The cause is at {listed(list(causes))}" if causes else ""
    details = listed([f"client {client}: {printable(cause)}" for client, cause in causes.items()])
    return Pause(
        what + names, fix, {client: f" {cause}" for client, cause in causes.items()}, details and f" ({details})"
    )


class VoidRounds:
    """Follows the attempts since the last round that has used an update.

    Attributes:
        causes: Why each site has failed in these attempts, or was missing in the last.
        suspects: The sites that have failed, if no attempt can succeed without them. They must pass a check first.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.reset()

    def reset(self) -> None:
        self._draws = self._attempts = self._costly = self._missed = 0
        self._failed: dict[str, str] = {}
        self.causes: dict[str, str] = {}
        self.suspects: list[str] = []

    def add(
        self, closed: TrainingRound, reason: str | None, has_budgets: bool, connected: Collection[str]
    ) -> Pause | None:
        """Note an attempt that has used no update, and return a pause unless the next one may do better.

        Args:
            closed: The attempt.
            reason: Why it was not applied. Without one, client-level privacy has applied its noise.
            has_budgets: Whether sites spend their own privacy budgets when they train.
            connected: The connected clients.
        """
        settings, has_failed_again = self._settings, not self._failed.keys().isdisjoint(closed.failed)
        if not (reason or closed.missing):
            return None
        self._failed |= closed.failed
        self.causes = causes = self._failed | closed.missing
        self._draws, self._missed = self._draws + 1, self._missed + len(closed.missing)
        self._attempts += bool(closed.counts["sampled"] or closed.missing)
        is_unlucky = not (self._failed or self._missed >= MAX_UNLUCKY_CLIENTS)
        self._costly += bool(has_budgets and closed.has_trained) or not (reason or is_unlucky)
        healthy = sum(client not in self._failed for client in connected)
        are_needed = healthy < settings.threshold(min(settings.clients_per_round or len(connected), len(connected)))
        self.suspects = [client for client in closed.failed if client in connected] if are_needed else []
        what = f"round {closed.number} " + (
            f"cannot be applied, as {reason}" if reason else "has added only noise to the model"
        )
        fix = "repair the cause, which that site's log explains, or revoke the site" if self._failed else SETTINGS_FIX
        if are_needed and has_failed_again:
            return because_of(what, fix, causes)
        if not closed.missing and closed.counts["sampled"] >= len(connected) and not closed.offline:
            return because_of(what, "check the sites' data and weights, the learning rates and min_clients", {})
        if self._costly >= (MAX_COSTLY_FAILURES if self._failed else MAX_COSTLY_ATTEMPTS):
            return because_of(f"{what}. {self._costly} attempts have spent privacy budget for nothing", fix, causes)
        if self._attempts >= settings.max_attempts or self._draws >= DRAWS_PER_ATTEMPT * settings.max_attempts:
            return because_of(f"{what}. {self._draws} attempts have failed", f"{fix}; max_attempts allows more", causes)
        return None
