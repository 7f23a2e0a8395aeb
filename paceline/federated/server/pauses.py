"""Decide whether a round that cannot be applied is attempted again or skipped, and whether the run pauses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import Context, TrainingRound
from paceline.federated.settings import Settings
from paceline.log import notice

MAX_COSTLY_FAILURES, MAX_COSTLY_ATTEMPTS = 2, 4
"""The most attempts in a row that may spend privacy budget for nothing: if a site has failed, and in any case."""

MAX_WASTED_ROUNDS = 4
"""A run that skips rounds still pauses if failing sites make so many in a row spend privacy budget for nothing."""

MAX_UNLUCKY_CLIENTS = 10
"""With client-level privacy, all clients of a few small cohorts may drop out by chance."""

DRAWS_PER_ATTEMPT = 50
"""A Poisson cohort that is too small asks nobody, so it can be drawn again more often."""

SETTINGS_FIX = "check the sites' links, raise deadline_s or clients_per_round, or lower min_clients or secure_threshold"
SITE_FIX = "repair the cause, which that site's log explains, or revoke the site"
BUDGET_FIX = "raise max_epsilon or the noise, or go on without that site"
DATA_FIX = 'check the sites\' data and weights, the learning rates and min_clients, or set on_void = "skip"'
SKIPPED = "round {} is skipped, as {}. {}"
WHY_SKIPPED = {
    False: 'Skipped rounds count toward `rounds`; on_void = "pause" stops at them instead',
    True: "Skipped rounds count toward `rounds`, because further attempts would raise ε",
}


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
    if causes and all(map(is_out_of_budget, causes.values())):
        names, fix = f". The privacy budget is spent at {listed(list(causes))}", BUDGET_FIX
    return Pause(
        what + names, fix, {client: f" {cause}" for client, cause in causes.items()}, details and f" ({details})"
    )


class Verdict(NamedTuple):
    """What follows an attempt that has used no update. Unless it `is_skipped`, a void round keeps its number."""

    is_skipped: bool = False
    pause: Pause | None = None


class VoidRounds:
    """Follows the attempts since the last round that has used an update.

    Attributes:
        causes: Why each site has failed in these attempts, or was missing in the last.
        failed: Those among them that are a site's own error.
        suspects: The sites that have failed, if no attempt can succeed without them. A checked study checks them first.
    """

    def __init__(self, context: Context) -> None:
        self._context, self._settings = context, context.settings
        self._has_warned = False
        self.reset()

    @property
    def may_pause(self) -> bool:
        """Whether the settings or the script have asked for a pause at a round that cannot be applied."""
        if self._settings.on_void != "auto":
            return self._settings.on_void == "pause"
        return self._context.is_checked or self._settings.max_attempts != Settings.max_attempts

    def reset(self) -> None:
        self._draws = self._attempts = self._costly = self._wasted = self._missed = 0
        self.failed: dict[str, str] = {}
        self.causes: dict[str, str] = {}
        self.suspects: list[str] = []

    def add(self, closed: TrainingRound, reason: str | None, has_budgets: bool) -> Verdict:
        """Judge an attempt that has used no update. One that has cost privacy is never repeated.

        Args:
            closed: The attempt.
            reason: Why it was not applied. Without one, client-level privacy has applied its noise.
            has_budgets: Whether sites spend their own privacy budgets when they train.
        """
        if not (reason or closed.missing):
            return Verdict()
        settings, is_costly = self._settings, has_budgets and closed.has_trained
        what = f"round {closed.number} " + (
            f"cannot be applied, as {reason}" if reason else "has added only noise to the model"
        )
        obstacle = self._find_obstacle(closed, what, is_costly, is_noise=not reason)
        is_private = bool(has_budgets or settings.noise_multiplier)
        if settings.on_void == "skip":
            verdict = Verdict(True)
        elif self.may_pause:
            verdict = Verdict(is_costly, obstacle)
        else:
            is_late = "deadline" in closed.missing.values() and not self._context.state.accepted
            self._wasted += bool((is_costly or not reason) and (closed.failed or is_late))
            is_futile = obstacle is not None or self._have_all_answered(closed)
            verdict = Verdict(is_private or is_futile, self._pause_for_waste(what, self._wasted, MAX_WASTED_ROUNDS))
        if reason and verdict.is_skipped and not self._has_warned and settings.on_void != "skip":
            self._has_warned = True
            notice(SKIPPED.format(closed.number, reason, WHY_SKIPPED[is_private]))
        return verdict._replace(is_skipped=verdict.is_skipped and bool(reason))

    def _find_obstacle(self, closed: TrainingRound, what: str, is_costly: bool, is_noise: bool) -> Pause | None:
        """Count the attempt, and return why the next one would do no better."""
        settings, connected = self._settings, self._context.connected
        has_failed_again = not self.failed.keys().isdisjoint(closed.failed)
        self.failed |= closed.failed
        self.causes = self.failed | closed.missing
        self._draws, self._missed = self._draws + 1, self._missed + len(closed.missing)
        self._attempts += bool(closed.counts["sampled"] or closed.missing)
        is_unlucky = not (self.failed or self._missed >= MAX_UNLUCKY_CLIENTS)
        self._costly += is_costly or (is_noise and not is_unlucky)
        healthy = sum(client not in self.failed for client in connected)
        are_needed = healthy < settings.threshold(min(settings.clients_per_round or len(connected), len(connected)))
        self.suspects = [client for client in closed.failed if client in connected] if are_needed else []
        if are_needed and has_failed_again:
            return because_of(what, self._fix, self.causes)
        if self._have_all_answered(closed) and not closed.offline:
            return because_of(what, DATA_FIX, {})
        if pause := self._pause_for_waste(
            what, self._costly, MAX_COSTLY_FAILURES if self.failed else MAX_COSTLY_ATTEMPTS
        ):
            return pause
        if self._attempts >= settings.max_attempts or self._draws >= DRAWS_PER_ATTEMPT * settings.max_attempts:
            fix = f"{self._fix}; max_attempts allows more"
            return because_of(f"{what}. {self._draws} attempts have failed", fix, self.causes)
        return None

    @property
    def _fix(self) -> str:
        return SITE_FIX if self.failed else SETTINGS_FIX

    def _have_all_answered(self, closed: TrainingRound) -> bool:
        return not closed.missing and closed.counts["sampled"] >= len(self._context.connected)

    def _pause_for_waste(self, what: str, count: int, limit: int) -> Pause | None:
        what = f"{what}. {count} attempts have spent privacy budget for nothing"
        return because_of(what, self._fix, self.causes) if count >= limit else None
