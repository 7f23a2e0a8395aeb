"""Decide whether a federated round that cannot be applied is attempted again or skipped, and whether the run pauses.

In a *round*, some clients (*sites*) train the global model on their own data, and the server combines their updates. A
round is *void* if it cannot be applied, as when too few updates arrive. One of three things follows:

- The round is *attempted again* under the same number.
- It is *skipped*: it counts toward `rounds`, and leaves the model unchanged.
- The run *pauses*: the server names the causes and exits, so that the operator can repair them and resume.

Differential privacy makes attempts *costly*, because they spend privacy budget even without a result. Sites with their
own budgets spend them whenever they train. With client-level privacy, the server adds noise even if no update arrives.

After each attempt, `server.py` calls `VoidRounds.reset` if it has used an update, and otherwise `VoidRounds.add`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import Context, TrainingRound
from paceline.federated.settings import Settings
from paceline.log import notice

MAX_COSTLY_ATTEMPTS = 4
"""The most attempts in a row that may spend privacy budget for nothing."""

MAX_COSTLY_FAILURES = 2
"""The same limit if a site has failed with an error of its own, which may well happen again."""

MAX_WASTED_ROUNDS = 4
"""A run that skips rounds still pauses if failing sites make so many in a row spend privacy budget for nothing."""

MAX_UNLUCKY_CLIENTS = 10
"""With client-level privacy, all clients of a few small cohorts may drop out by chance."""

DRAWS_PER_ATTEMPT = 50
"""A random sample of sites that is too small asks nobody, so it may be drawn this many times as often."""

SETTINGS_FIX = "check the sites' links, raise deadline_s or clients_per_round, or lower min_clients or secure_threshold"
SITE_FIX = "repair the cause, which that site's log explains, or revoke the site"
BUDGET_FIX = "raise max_epsilon or the noise, or go on without that site"
DATA_FIX = 'check the sites\' data and weights, the learning rates and min_clients, or set on_void = "skip"'
SKIPPED = "round {} is skipped, as {}. {}"
SKIPPED_NOTE = 'Skipped rounds count toward `rounds`; on_void = "pause" stops at them instead'
SKIPPED_PRIVATE_NOTE = "Skipped rounds count toward `rounds`, because further attempts would raise ε"


class Pause(NamedTuple):
    """Why a run cannot go on, and how to fix that."""

    what: str
    """The problem, which all sites learn."""
    fix: str
    blamed: Mapping[str, str] = {}
    """The cause at each site. A site learns only its own."""
    details: str = ""
    """All causes, for the server's operator."""


def because_of(what: str, fix: str, causes: Mapping[str, str]) -> Pause:
    """Return a pause that blames the sites in `causes`. If all have spent their privacy budgets, `fix` is replaced."""
    if not causes:
        return Pause(what, fix, blamed={})
    sites = listed(list(causes))
    if all(is_out_of_budget(cause) for cause in causes.values()):
        what = f"{what}. The privacy budget is spent at {sites}"
        fix = BUDGET_FIX
    else:
        what = f"{what}. The cause is at {sites}"
    # The server appends these texts to `what`, so they start with a space.
    blamed = {client: f" {cause}" for client, cause in causes.items()}
    details = listed([f"client {client}: {printable(cause)}" for client, cause in causes.items()])
    return Pause(what, fix, blamed, details=f" ({details})")


class Verdict(NamedTuple):
    """What follows an attempt that has used no update. By default the run goes on, and repeats a void round."""

    is_skipped: bool = False
    """Whether a void round counts toward `rounds`. A run can skip a round and then pause."""
    pause: Pause | None = None


class VoidRounds:
    """Follows the attempts since the last round that has used an update, and judges each by the setting `on_void`.

    - "skip" skips every void round, and does not pause.
    - "pause" attempts it again, and pauses once that cannot help.
    - "auto" attempts it again, and skips it once that cannot help, or at once with differential privacy. It pauses only
      if failing sites keep wasting privacy budget. See `may_pause` for when "auto" means "pause".

    A site is *missing* from an attempt if it was asked and gave no valid update. It has *failed* if the reason was its
    own error, and not, for example, the deadline or a lost link.

    Attributes:
        failed: The error of each site that has failed in these attempts.
        causes: The same, and why each site was missing in the last attempt.
        suspects: The sites that failed in the last attempt, if no attempt can succeed without failed sites. A *checked*
            study, which tries the sites' scripts in dry runs, tries these again before the next attempt.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings
        self._has_warned = False
        self.reset()

    @property
    def may_pause(self) -> bool:
        """Whether `on_void` is "pause", or is "auto" in a checked study or with a changed `max_attempts`."""
        if self._settings.on_void != "auto":
            return self._settings.on_void == "pause"
        return self._context.is_checked or self._settings.max_attempts != Settings.max_attempts

    def reset(self) -> None:
        """Start counting anew, because a round has used an update."""
        self._draws = 0
        """All attempts, including those whose sample of sites was too small to ask anybody."""
        self._attempts = 0
        """The attempts that have asked sites."""
        self._costly_attempts = 0
        """The attempts that have spent privacy budget for nothing."""
        self._wasted_rounds = 0
        """Under "auto", the rounds that have spent privacy budget for nothing through a site's fault."""
        self._missing_total = 0
        """The missing sites, added up over the attempts."""
        self.failed: dict[str, str] = {}
        self.causes: dict[str, str] = {}
        self.suspects: list[str] = []

    def add(self, closed: TrainingRound, reason: str | None, has_budgets: bool) -> Verdict:
        """Judge an attempt that has used no update. One that has cost privacy is never repeated.

        Args:
            closed: The attempt.
            reason: Why the round is void. Without one, it is not: client-level privacy has applied only its noise.
            has_budgets: Whether sites spend their own privacy budgets when they train.
        """
        is_noise = not reason
        if is_noise and not closed.missing:  # No site is to blame, as when the random sample was empty.
            return Verdict()
        if is_noise:
            what = f"round {closed.number} has added only noise to the model"
        else:
            what = f"round {closed.number} cannot be applied, as {reason}"
        has_spent_budgets = has_budgets and closed.has_trained
        is_private = bool(has_budgets or self._settings.noise_multiplier)

        has_failed_again = not self.failed.keys().isdisjoint(closed.failed)
        self._count(closed, has_spent_budgets, is_noise)
        needs_failed_sites = self._needs_failed_sites()
        self.suspects = []
        if needs_failed_sites:
            self.suspects = [client for client in closed.failed if client in self._context.connected]
        obstacle = self._find_obstacle(
            closed, what, has_needed_site_failed_again=needs_failed_sites and has_failed_again
        )

        if self._settings.on_void == "skip":
            is_skipped = True
            pause = None
        elif self.may_pause:
            is_skipped = has_spent_budgets
            pause = obstacle
        else:
            is_futile = obstacle is not None or self._have_all_answered(closed)
            is_skipped = is_private or is_futile
            if (has_spent_budgets or is_noise) and self._is_fault_of_sites(closed):
                self._wasted_rounds += 1
            pause = self._pause_for_waste(what, self._wasted_rounds, MAX_WASTED_ROUNDS)

        if is_noise:  # The round was applied, so there is nothing to skip.
            return Verdict(is_skipped=False, pause=pause)
        if is_skipped and self._settings.on_void != "skip" and not self._has_warned:
            self._has_warned = True
            notice(SKIPPED.format(closed.number, reason, SKIPPED_PRIVATE_NOTE if is_private else SKIPPED_NOTE))
        return Verdict(is_skipped, pause)

    def _count(self, closed: TrainingRound, has_spent_budgets: bool, is_noise: bool) -> None:
        """Add an attempt to the causes and the counters."""
        self.failed |= closed.failed
        self.causes = self.failed | closed.missing
        self._draws += 1
        self._missing_total += len(closed.missing)
        if closed.counts["sampled"] or closed.missing:
            self._attempts += 1
        may_be_chance = not self.failed and self._missing_total < MAX_UNLUCKY_CLIENTS
        if has_spent_budgets or (is_noise and not may_be_chance):
            self._costly_attempts += 1

    def _needs_failed_sites(self) -> bool:
        """Return whether the connected sites that have not failed are too few for a round."""
        connected = self._context.connected
        healthy = [client for client in connected if client not in self.failed]
        cohort_size = min(self._settings.clients_per_round or len(connected), len(connected))
        return len(healthy) < self._settings.threshold(cohort_size)

    def _find_obstacle(self, closed: TrainingRound, what: str, has_needed_site_failed_again: bool) -> Pause | None:
        """Return why another attempt would do no better, or None if it might."""
        if has_needed_site_failed_again:
            return because_of(what, self._fix, self.causes)
        if self._have_all_answered(closed) and not closed.offline:  # No further site could take part next time.
            return because_of(what, DATA_FIX, {})
        limit = MAX_COSTLY_FAILURES if self.failed else MAX_COSTLY_ATTEMPTS
        pause = self._pause_for_waste(what, self._costly_attempts, limit)
        if pause is not None:
            return pause
        max_attempts = self._settings.max_attempts
        if self._attempts >= max_attempts or self._draws >= DRAWS_PER_ATTEMPT * max_attempts:
            fix = f"{self._fix}; max_attempts allows more"
            return because_of(f"{what}. {self._draws} attempts have failed", fix, self.causes)
        return None

    def _is_fault_of_sites(self, closed: TrainingRound) -> bool:
        """Return whether a site has failed, or has missed the deadline in a run that has never used an update."""
        is_always_late = "deadline" in closed.missing.values() and not self._context.state.accepted
        return bool(closed.failed) or is_always_late

    def _have_all_answered(self, closed: TrainingRound) -> bool:
        """Return whether every connected site was asked, and none is missing."""
        return not closed.missing and closed.counts["sampled"] >= len(self._context.connected)

    def _pause_for_waste(self, what: str, count: int, limit: int) -> Pause | None:
        if count < limit:
            return None
        return because_of(f"{what}. {count} attempts have spent privacy budget for nothing", self._fix, self.causes)

    @property
    def _fix(self) -> str:
        return SITE_FIX if self.failed else SETTINGS_FIX
