"""Decide whether a federated round that cannot be applied is attempted again or skipped, and whether the run pauses.

In a *round*, some clients (*sites*) train the global model on their own data, and the server combines their updates. A
round is *void* if it cannot be applied, as when too few updates arrive. One of three things follows:

- The round is *attempted again* under the same number.
- It is *skipped*: it counts toward `rounds`, and leaves the model unchanged.
- The run *pauses*: the server names the causes and exits, so that the operator can repair them and resume.

With differential privacy, an attempt is *wasted* if it spends privacy budget without using an update. Sites that have
their own budgets spend them whenever they train. With client-level privacy, the server may add noise to the model even
if no update arrives. Such a *noise-only* round counts as applied, so it is not void. Neither of these two kinds of
wasted attempt is repeated.

After an attempt that has used an update, `server.py` calls `VoidRounds.reset`. After any other, it calls
`VoidRounds.add`, which it may omit if the privacy mechanism ends the run anyway.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.futility import Attempt, Futility, Streak
from paceline.federated.server.rounds import Context, TrainingRound
from paceline.federated.settings import Settings
from paceline.utils.log import notice

MAX_FAULTS_OF_SITES = 4
"""A lenient run pauses after this many wasted attempts that were the fault of sites."""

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


class VoidRounds:
    """Judges each attempt that has used no update: a void round or, despite the name, a noise-only one.

    Another attempt is *futile* if it would do no better, as when a needed site keeps failing. A run has one of three
    modes, which `_mode` derives from the settings. A void round that is not skipped is attempted again.

    - "always_skip" skips every void round, and does not pause here.
    - "strict" skips a round that has spent the sites' budgets. It pauses once another attempt is futile.
    - "lenient" skips a round once another attempt is futile, or only offline sites could help. With differential
      privacy, it skips at once. It pauses if sites keep wasting privacy budget.

    In every mode, `server.py` may still pause after the last round, as when failing sites have left no update at all.

    Args:
        context: The server's settings and its state.

    Attributes:
        streak: The attempts since the last round that has used an update, and the sites that have failed in them.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = context.settings
        self._has_warned = False
        self.reset()

    def reset(self) -> None:
        """Start counting anew, because a round has used an update."""
        self.streak = Streak(self._context)
        self._faults_of_sites = 0

    def add(self, closed: TrainingRound, reason: str | None, has_budgets: bool) -> Verdict:
        """Judge an attempt that has used no update.

        Args:
            closed: The attempt, which is over. Its `missing` sites were asked and gave no valid update. Those that had
                an error of their own have also `failed`.
            reason: Why the round is void, or None for a noise-only round.
            has_budgets: Whether sites spend their own privacy budgets when they train.
        """
        if reason:
            problem = f"round {closed.number} cannot be applied, as {reason}"
        elif closed.missing:
            problem = f"round {closed.number} has added only noise to the model"
        else:  # A noise-only round for which no site is to blame, as when the random sample was empty.
            return Verdict()
        attempt = Attempt(
            closed=closed,
            problem=problem,
            is_noise_only=not reason,
            has_spent_site_budgets=has_budgets and closed.has_trained,
        )
        self.streak.add(attempt)

        mode = self._mode()
        if mode == "always_skip":
            return Verdict(is_skipped=not attempt.is_noise_only)
        is_private = bool(has_budgets or self._settings.noise_multiplier)
        verdict = self._judge_strictly(attempt) if mode == "strict" else self._judge_leniently(attempt, is_private)

        if attempt.is_noise_only:  # The round was applied, so there is nothing to skip.
            return Verdict(is_skipped=False, pause=verdict.pause)
        if verdict.is_skipped and not self._has_warned:
            self._has_warned = True
            notice(SKIPPED.format(closed.number, reason, SKIPPED_PRIVATE_NOTE if is_private else SKIPPED_NOTE))
        return verdict

    def _mode(self) -> Literal["always_skip", "strict", "lenient"]:
        on_void = self._settings.on_void
        if on_void == "skip":
            return "always_skip"
        if on_void == "pause":
            return "strict"
        # This is the default, "auto". A pause may stop a correct program, so a run must opt in to strictness. It does
        # so by setting its own limit, or by having the server check the sites' scripts in dry runs (`is_checked`).
        has_own_limit = self._settings.max_attempts != DEFAULT_MAX_ATTEMPTS
        return "strict" if self._context.is_checked or has_own_limit else "lenient"

    def _judge_strictly(self, attempt: Attempt) -> Verdict:
        futility = self.streak.futility(attempt)
        pause = None if futility is None else self._explain_futility(attempt, futility)
        return Verdict(is_skipped=attempt.has_spent_site_budgets, pause=pause)

    def _judge_leniently(self, attempt: Attempt, is_private: bool) -> Verdict:
        is_futile = self.streak.futility(attempt) is not None
        # If all connected sites have answered, only an offline one could help. A strict run may repeat the round in
        # case such a site comes back. A lenient run does not wait for it, and skips the round.
        have_all_answered = self.streak.have_connected_sites_answered(attempt)
        is_skipped = is_private or is_futile or have_all_answered

        if attempt.is_wasted and self._is_fault_of_sites(attempt.closed):
            self._faults_of_sites += 1
        if self._faults_of_sites >= MAX_FAULTS_OF_SITES:
            return Verdict(is_skipped, pause=self._explain_waste(attempt, self._faults_of_sites))
        return Verdict(is_skipped)

    def _is_fault_of_sites(self, closed: TrainingRound) -> bool:
        """Return whether a site has failed, or has missed the deadline in a run that has never used an update."""
        has_ever_used_update = bool(self._context.state.accepted)
        is_always_late = "deadline" in closed.missing.values() and not has_ever_used_update
        return bool(closed.failed) or is_always_late

    # The words of a pause ---------------------------------------------------------------------------------------------

    def _explain_futility(self, attempt: Attempt, futility: Futility) -> Pause:
        streak = self.streak
        match futility:
            case Futility.NEEDED_SITE_KEEPS_FAILING:
                return because_of(attempt.problem, self._fix, streak.causes)
            case Futility.NO_SITE_IS_ABSENT:  # Every site has answered, so another attempt would gain no further site.
                return because_of(attempt.problem, DATA_FIX, causes={})
            case Futility.TOO_MUCH_WASTE:
                return self._explain_waste(attempt, streak.wasted)
            case Futility.TOO_MANY_ATTEMPTS:
                attempts = streak.draws  # Each attempt draws one sample of sites.
                what = f"{attempt.problem}. {attempts} attempts have failed"
                return because_of(what, f"{self._fix}; max_attempts allows more", streak.causes)

    def _explain_waste(self, attempt: Attempt, count: int) -> Pause:
        what = f"{attempt.problem}. {count} attempts have spent privacy budget for nothing"
        return because_of(what, self._fix, self.streak.causes)

    @property
    def _fix(self) -> str:
        return SITE_FIX if self.streak.failed else SETTINGS_FIX
