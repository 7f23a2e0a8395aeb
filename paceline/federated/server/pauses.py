"""Decide whether a federated round that cannot be applied is attempted again or skipped, and whether the run pauses.

In a *round*, some clients (*sites*) train the global model on their own data, and the server combines their updates. A
round is *void* if it cannot be applied, as when too few updates arrive. One of three things follows:

- The round is *attempted again* under the same number.
- It is *skipped*: it counts toward `rounds`, and leaves the model unchanged.
- The run *pauses*: the server names the causes and exits, so that the operator can repair them and resume.

With differential privacy, an attempt is *wasted* if it spends privacy budget without using an update. Sites that have
their own budgets spend them whenever they train. With client-level privacy, the server adds noise to the model even if
no update arrives. Such a *noise-only* round counts as applied, so it is not void. A wasted attempt is never repeated.

After each attempt, `server.py` calls `VoidRounds.reset` if it has used an update, and otherwise `VoidRounds.add`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import Context, TrainingRound
from paceline.federated.settings import Settings
from paceline.log import notice

MAX_WASTED = 4
"""In the mode "pause", the run pauses after this many wasted attempts in a row."""

MAX_WASTED_AFTER_FAILURE = 2
"""Replaces `MAX_WASTED` once a site has failed with an error of its own, which may well happen again."""

MAX_WASTED_BY_SITES = 4
"""In the mode "auto", the run pauses after this many wasted attempts that were the fault of sites."""

MAX_UNLUCKY_CLIENTS = 10
"""Until so many sites have dropped out, noise-only rounds may be bad luck, and do not count toward `MAX_WASTED`."""

DRAWS_PER_ATTEMPT = 50
"""A random sample of sites may be too small to ask anybody. That is cheap, so `max_attempts = 20` allows 1000 draws."""

DEFAULT_MAX_ATTEMPTS = Settings.max_attempts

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


class _Attempt(NamedTuple):
    """The facts about an attempt that has used no update."""

    closed: TrainingRound
    """Its record of the sites that were `missing`, had `failed`, or were `offline` and so could not be asked."""
    what: str
    """The problem, in words for the user."""
    is_noise_only: bool
    has_spent_site_budgets: bool
    has_repeated_failure: bool
    """Whether a site that failed in it had failed in an earlier attempt too."""


class VoidRounds:
    """Follows the attempts since the last round that has used an update, and judges each.

    Another attempt is *futile* if it would do no better. The setting `on_void` selects the mode:

    - "skip" skips every void round, and never pauses.
    - "pause" attempts it again, and pauses once that is futile. A round that has spent the sites' budgets is skipped
      instead of attempted again.
    - "auto" attempts it again, and skips it once that is futile, or at once with differential privacy. It pauses only
      if sites keep wasting privacy budget.

    A site is *missing* from an attempt if it was asked and gave no valid update. It has also *failed* if the reason was
    its own error, and not, for example, the deadline or a lost link. A run is *checked* if the server tries the sites'
    scripts in dry runs before they train.

    Args:
        context: The server's settings, its state, and the set of `connected` sites.

    Attributes:
        failed: The error of each site that has failed in these attempts.
        causes: The same, and why each site was missing in the last attempt.
        suspects: The sites that failed in the last attempt, if the healthy sites are too few for a round. A checked run
            gives them another dry run before the next attempt.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings
        self._has_warned = False
        self.reset()

    def reset(self) -> None:
        """Start counting anew, because a round has used an update."""
        self._draws = 0
        """All attempts, including those whose sample of sites was too small to ask anybody."""
        self._attempts = 0
        """The attempts that have asked sites."""
        self._wasted = 0
        """The wasted attempts, for `MAX_WASTED`."""
        self._wasted_by_sites = 0
        """Only in the mode "auto": the wasted attempts that were the fault of sites, for `MAX_WASTED_BY_SITES`."""
        self._missing_total = 0
        """The missing sites, added up over the attempts, for `MAX_UNLUCKY_CLIENTS`."""
        self.failed: dict[str, str] = {}
        self.causes: dict[str, str] = {}
        self.suspects: list[str] = []

    def add(self, closed: TrainingRound, reason: str | None, has_budgets: bool) -> Verdict:
        """Judge an attempt that has used no update.

        Args:
            closed: The attempt, which is over.
            reason: Why the round is void, or None for a noise-only round.
            has_budgets: Whether sites spend their own privacy budgets when they train.
        """
        if reason:
            what = f"round {closed.number} cannot be applied, as {reason}"
        elif closed.missing:
            what = f"round {closed.number} has added only noise to the model"
        else:  # A noise-only round for which no site is to blame, as when the random sample was empty.
            return Verdict()
        attempt = _Attempt(
            closed=closed,
            what=what,
            is_noise_only=not reason,
            has_spent_site_budgets=has_budgets and closed.has_trained,
            has_repeated_failure=any(client in self.failed for client in closed.failed),
        )
        self._record(attempt)

        is_private = bool(has_budgets or self._settings.noise_multiplier)
        mode = self._mode()
        if mode == "skip":
            verdict = Verdict(is_skipped=True)
        elif mode == "pause":
            verdict = Verdict(is_skipped=attempt.has_spent_site_budgets, pause=self._explain_futility(attempt))
        else:
            verdict = self._judge_auto(attempt, is_private)

        if attempt.is_noise_only:  # The round was applied, so there is nothing to skip.
            return Verdict(is_skipped=False, pause=verdict.pause)
        if verdict.is_skipped and mode != "skip" and not self._has_warned:
            self._has_warned = True
            notice(SKIPPED.format(closed.number, reason, SKIPPED_PRIVATE_NOTE if is_private else SKIPPED_NOTE))
        return verdict

    def _mode(self) -> Literal["skip", "pause", "auto"]:
        """Return `on_void`, except that "auto" means "pause" in a checked run, or with the user's own attempt limit."""
        on_void = self._settings.on_void
        if on_void == "skip":
            return "skip"
        has_own_limit = self._settings.max_attempts != DEFAULT_MAX_ATTEMPTS
        if on_void == "pause" or self._context.is_checked or has_own_limit:
            return "pause"
        return "auto"

    def _record(self, attempt: _Attempt) -> None:
        """Add an attempt to the causes, the suspects and the counters."""
        closed = attempt.closed
        self.failed |= closed.failed
        self.causes = self.failed | closed.missing
        self.suspects = []
        if self._has_too_few_healthy_sites():
            self.suspects = [client for client in closed.failed if client in self._context.connected]

        self._draws += 1
        has_asked_sites = closed.counts["sampled"] > 0 or bool(closed.missing)
        if has_asked_sites:
            self._attempts += 1
        self._missing_total += len(closed.missing)
        may_be_bad_luck = not self.failed and self._missing_total < MAX_UNLUCKY_CLIENTS
        if attempt.has_spent_site_budgets or (attempt.is_noise_only and not may_be_bad_luck):
            self._wasted += 1

    def _judge_auto(self, attempt: _Attempt, is_private: bool) -> Verdict:
        """Return the verdict of the mode "auto", which skips where the mode "pause" would pause."""
        is_futile = self._explain_futility(attempt) is not None
        is_skipped = is_private or is_futile or self._have_all_answered(attempt.closed)

        is_wasted = attempt.has_spent_site_budgets or attempt.is_noise_only
        if is_wasted and self._is_fault_of_sites(attempt.closed):
            self._wasted_by_sites += 1
        if self._wasted_by_sites >= MAX_WASTED_BY_SITES:
            return Verdict(is_skipped, pause=self._explain_waste(attempt, self._wasted_by_sites))
        return Verdict(is_skipped)

    def _explain_futility(self, attempt: _Attempt) -> Pause | None:
        """Return why another attempt would do no better, or None if it might."""
        if attempt.has_repeated_failure and self._has_too_few_healthy_sites():
            return because_of(attempt.what, self._fix, self.causes)

        has_had_every_site = self._have_all_answered(attempt.closed) and not attempt.closed.offline
        if has_had_every_site:
            return because_of(attempt.what, DATA_FIX, causes={})

        max_wasted = MAX_WASTED_AFTER_FAILURE if self.failed else MAX_WASTED
        if self._wasted >= max_wasted:
            return self._explain_waste(attempt, self._wasted)

        max_attempts = self._settings.max_attempts
        if self._attempts >= max_attempts or self._draws >= DRAWS_PER_ATTEMPT * max_attempts:
            fix = f"{self._fix}; max_attempts allows more"
            return because_of(f"{attempt.what}. {self._draws} attempts have failed", fix, self.causes)
        return None

    def _explain_waste(self, attempt: _Attempt, count: int) -> Pause:
        what = f"{attempt.what}. {count} attempts have spent privacy budget for nothing"
        return because_of(what, self._fix, self.causes)

    def _has_too_few_healthy_sites(self) -> bool:
        """Return whether the connected sites that have not failed are too few for a round."""
        connected = self._context.connected
        healthy = [client for client in connected if client not in self.failed]
        sample_size = min(self._settings.clients_per_round or len(connected), len(connected))
        needed_updates = self._settings.threshold(sample_size)
        return len(healthy) < needed_updates

    def _is_fault_of_sites(self, closed: TrainingRound) -> bool:
        """Return whether a site has failed, or has missed the deadline in a run that has never used an update."""
        has_ever_used_update = bool(self._context.state.accepted)
        is_always_late = "deadline" in closed.missing.values() and not has_ever_used_update
        return bool(closed.failed) or is_always_late

    def _have_all_answered(self, closed: TrainingRound) -> bool:
        """Return whether every connected site was asked, and none is missing."""
        return not closed.missing and closed.counts["sampled"] >= len(self._context.connected)

    @property
    def _fix(self) -> str:
        return SITE_FIX if self.failed else SETTINGS_FIX
