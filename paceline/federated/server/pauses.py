"""Decide whether a round that could not count is worth another attempt."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import TrainingRound
from paceline.federated.settings import Settings

MAX_COSTLY_FAILURES, MAX_COSTLY_ATTEMPTS = 2, 4
"""The most attempts in a row that may spend privacy budget for nothing: if a site has failed, and in any case."""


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
    return Pause(what + names, fix, causes, details and f" ({details})")


class VoidRounds:
    """Follows the attempts since the last round that has used an update.

    Attributes:
        suspects: The sites that have failed, if no attempt can succeed without them. They must pass a check first.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.reset()

    def reset(self) -> None:
        self._attempts = self._costly = 0
        self._failed: dict[str, str] = {}
        self.suspects: list[str] = []

    def add(self, closed: TrainingRound, what: str, is_costly: bool, connected: Collection[str]) -> Pause | None:
        """Note an attempt that has used no update, and return a pause unless the next one may do better."""
        settings = self._settings
        has_failed_again = not self._failed.keys().isdisjoint(closed.failed)
        self._attempts, self._costly = self._attempts + 1, self._costly + is_costly
        self._failed |= closed.failed
        healthy = sum(client not in self._failed for client in connected)
        are_needed = healthy < settings.threshold(min(settings.clients_per_round or len(connected), len(connected)))
        self.suspects = [client for client in closed.failed if client in connected] if are_needed else []
        causes = self._failed | closed.missing
        fix = "repair the cause, which that site's log explains, or revoke the site"
        if are_needed and has_failed_again:
            return because_of(what, fix, causes)
        if not closed.missing and closed.counts["sampled"] >= len(connected) and not closed.offline:
            return because_of(what, "check the sites' data and weights, the learning rates and min_clients", {})
        if self._costly >= (MAX_COSTLY_FAILURES if self._failed else MAX_COSTLY_ATTEMPTS):
            return because_of(
                f"{what}. Each attempt spends privacy budget, and {self._costly} have failed", fix, causes
            )
        if self._attempts >= settings.max_attempts:
            fix = "raise deadline_s or max_attempts, or lower min_clients or secure_threshold"
            return because_of(f"{what}. {self._attempts} attempts have failed", fix, causes)
        return None
