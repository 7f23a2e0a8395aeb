"""Follow a streak of federated attempts that have used no update, and tell when another one would do no better.

In an *attempt* at a round, the server asks a sample of the clients (*sites*) to train the model and send an update. A
site that gives none is one of these:

    offline   It was not connected, so it could not be asked.
    missing   It was asked and gave no valid update, for example because of the deadline or a lost link.
    failed    It is missing because of an error of its own, which may well happen again.

`VoidRounds` in `pauses.py` adds each such attempt to a `Streak`, and decides what follows from its `futility`.
"""

import enum
from typing import NamedTuple

from paceline.federated.server.rounds import Context, TrainingRound

MAX_WASTED = 4
MAX_WASTED_AFTER_FAILURE = 2

MAX_UNLUCKY_ABSENCES = 10
"""Fewer absences in a streak may be bad luck. One site that is missing from three attempts makes three absences."""

DRAWS_PER_ATTEMPT = 50
"""A random sample of sites may be too small to ask anybody. That is cheap, so `max_attempts = 20` allows 1000 draws."""


class Attempt(NamedTuple):
    """An attempt that has used no update."""

    closed: TrainingRound
    """Its record of the `offline`, `missing` and `failed` sites."""
    problem: str
    """What went wrong, in words for the user."""
    is_noise_only: bool
    """Whether the server has added privacy noise to the model all the same."""
    has_spent_site_budgets: bool
    """Whether sites have trained that have privacy budgets of their own."""

    @property
    def is_wasted(self) -> bool:
        """Whether it has spent privacy budget, the server's or the sites'."""
        return self.is_noise_only or self.has_spent_site_budgets


class Futility(enum.Enum):
    """Why another attempt would do no better."""

    NEEDED_SITE_KEEPS_FAILING = enum.auto()
    NO_SITE_IS_ABSENT = enum.auto()
    TOO_MUCH_WASTE = enum.auto()
    TOO_MANY_ATTEMPTS = enum.auto()


class Streak:
    """The attempts since the last round that has used an update.

    Args:
        context: The server's settings, and the set of `connected` sites.

    Attributes:
        failed: The error of each site that has failed in the streak.
        causes: The same, and why each site was missing in the last attempt.
        suspects: The connected sites that failed in the last attempt, if the healthy sites are too few for a round.
            The server may test their scripts in a dry run before the next attempt.
        draws: The number of attempts, including those whose sample of sites was too small to ask anybody.
        wasted: The number of wasted attempts, except for those that may be bad luck.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings
        self.failed: dict[str, str] = {}
        self.causes: dict[str, str] = {}
        self.suspects: list[str] = []
        self.draws = 0
        self.wasted = 0
        self._draws_that_asked = 0
        self._absences = 0
        self._has_site_failed_again = False

    def add(self, attempt: Attempt) -> None:
        """Record an attempt that is over."""
        closed = attempt.closed
        self._has_site_failed_again = any(client in self.failed for client in closed.failed)
        self.failed |= closed.failed
        self.causes = self.failed | closed.missing
        self.suspects = []
        if self._has_too_few_healthy_sites():
            self.suspects = [client for client in closed.failed if client in self._context.connected]

        self.draws += 1
        has_asked_sites = closed.counts["sampled"] > 0 or bool(closed.missing)
        if has_asked_sites:
            self._draws_that_asked += 1
        self._absences += len(closed.missing)
        if attempt.is_wasted and not self._may_be_bad_luck(attempt):
            self.wasted += 1

    def futility(self, last: Attempt) -> Futility | None:
        """Return why another attempt would do no better than the one just added, or None if it might."""
        if self._has_site_failed_again and self._has_too_few_healthy_sites():
            return Futility.NEEDED_SITE_KEEPS_FAILING

        # An offline site may yet come back with the update that the round needs.
        if self.have_connected_sites_answered(last) and not last.closed.offline:
            return Futility.NO_SITE_IS_ABSENT

        max_wasted = MAX_WASTED_AFTER_FAILURE if self.failed else MAX_WASTED
        if self.wasted >= max_wasted:
            return Futility.TOO_MUCH_WASTE

        max_attempts = self._settings.max_attempts
        if self._draws_that_asked >= max_attempts or self.draws >= DRAWS_PER_ATTEMPT * max_attempts:
            return Futility.TOO_MANY_ATTEMPTS
        return None

    def have_connected_sites_answered(self, attempt: Attempt) -> bool:
        """Return whether every connected site was asked, and none is missing."""
        closed = attempt.closed
        return not closed.missing and closed.counts["sampled"] >= len(self._context.connected)

    def _may_be_bad_luck(self, attempt: Attempt) -> bool:
        """Return whether a few dropouts explain a wasted attempt. That never excuses spending the sites' budgets."""
        if attempt.has_spent_site_budgets or self.failed:
            return False
        return self._absences < MAX_UNLUCKY_ABSENCES

    def _has_too_few_healthy_sites(self) -> bool:
        """Return whether the connected sites that have not failed are too few for a round."""
        connected = self._context.connected
        healthy = [client for client in connected if client not in self.failed]
        sample_size = min(self._settings.clients_per_round or len(connected), len(connected))
        needed_updates = self._settings.threshold(sample_size)
        return len(healthy) < needed_updates
