"""The steps before training: the check, the statistics that the script asks for, and the initial model."""

import logging

import msgspec
import numpy as np

from paceline.federated import declaration
from paceline.federated import messages as m
from paceline.federated.model_tensors import combined_hash
from paceline.federated.server import sampling
from paceline.federated.server.check import DRY_RUN, CheckRound, StatisticsRound
from paceline.federated.server.differences import Difference, listed, printable, table
from paceline.federated.server.pauses import Pause, because_of
from paceline.federated.server.rounds import Context, InitialRound, Round
from paceline.federated.statistics.result import FILE, OTHER_ROWS, Inherited
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

MAX_SIMULATED_CHECKS = 16
SAMPLED_CHECKS = 4
"""Simulated clients take turns, so of many only a few are checked. The others are compared in each of their tasks."""

UNLIKE = {
    "script": "run different scripts. Set same_script = false if you mean that, or true to refuse it",
    "adapter": "have adapters with different settings, which are averaged all the same. --check shows the difference",
}

MAX_STATISTICS = 100
MAX_INTERRUPTIONS = 5
"""How often the steps begin again because a site has disconnected. Its script may crash its process every time."""


class Preparation:
    """A script stops at its first statistic that is not pooled yet, so the check is repeated after each one.

    Args:
        context: The server's context.
        initial_weights: Values that replace those of the untrained model.
        inherited: The declaration and statistics that belong to `initial_weights`.
        is_simulated: Whether the clients are simulated.

    Attributes:
        has_budgets: Whether training spends a privacy budget of some site's own.
        is_interrupted: A site has left before the model exists, so the server has to wait for it again.
    """

    def __init__(
        self, context: Context, initial_weights: m.Tensors | None, inherited: Inherited, is_simulated: bool
    ) -> None:
        self._context = context
        self._state = context.state
        self._settings = context.settings
        self._initial_weights = initial_weights
        self._inherited = inherited
        self._is_simulated = is_simulated
        self._is_check_due = self.is_interrupted = False
        self.has_budgets = bool(self._settings.example_budget)
        self._first_seen: dict[str, tuple[str, str]] = {}
        self._warned: set[str] = set()
        self._suspects: list[str] = []
        self._asked: m.Description | None = None
        self._pooled: set[str] = set()
        self._interruptions = 0
        self._model: m.Description | None = None
        if not self._state.weights:
            self._state.statistics = dict(inherited.statistics)

    @property
    def is_due(self) -> bool:
        """Whether the next round is one of these steps. A script without a model can only compute statistics."""
        has_no_model = self._model is not None and not self._model.tensors and not self._settings.rounds
        return self._is_check_due or not (self._state.weights or has_no_model)

    def check(self, suspects: list[str] | None = None) -> None:
        """Schedule a check of all clients, or of those without which the current round cannot be applied."""
        self._is_check_due = self._context.is_checked
        self._suspects = suspects or []

    def compare(self, client: str, traits: m.Traits) -> None:
        """Without a check, warn of what it would have found, as far as the sites' updates show that."""
        state = self._state
        digests = traits.digests
        if not self._context.can_opt_in:
            return
        if not (state.frozen or state.version) and self._is_only_site:
            state.frozen = digests.get("frozen", "")
        if traits.ignored_args and client not in self._warned:
            self._warned.add(client)
            notice(printable(f"site {client} trains without the args {listed(traits.ignored_args)}, as it allows none"))
        for part in ("adapter",) if self._settings.same_script is False else ("adapter", "script", "function"):
            if digest := digests.get(part):
                first, expected = self._first_seen.setdefault(part, (client, digest))
                text = UNLIKE.get(part, UNLIKE["script"])
                if digest != expected and client != first and text not in self._warned:
                    self._warned.add(text)
                    notice(f"the sites {' and '.join(sorted([first, client]))} {text}")

    @property
    def _is_only_site(self) -> bool:
        return not self._is_simulated and len(self._state.clients) == 1

    def next_round(self, clients: list[str], now: float) -> Round:
        context = self._context
        number = self._state.round + bool(self._settings.rounds)
        self.is_interrupted = False
        if self._asked is not None:
            return StatisticsRound(context, number, clients, now, self._asked)
        if not self._is_check_due:
            return InitialRound(context, clients, now, self._initial_weights, self._model)
        cohort = [client for client in clients if client in self._suspects] if self._suspects else clients
        if self._is_simulated and len(cohort) > MAX_SIMULATED_CHECKS:
            cohort = sampling.fixed(cohort, SAMPLED_CHECKS, np.random.default_rng([self._settings.seed, 0, 3]))
        return CheckRound(context, number, cohort, now)

    def close(self, closed: Round, now: float) -> Pause | None:
        """Take the result of one of `next_round`'s rounds, and return a pause if the run cannot go on."""
        if isinstance(closed, CheckRound):
            return self._close_check(closed, now)
        if isinstance(closed, StatisticsRound):
            return self._close_statistics(closed)
        state = self._state
        if state.weights:
            if self._model is not None:  # The check has used the seeds of training, and `Initialize` has not.
                state.frozen = combined_hash({k: v for k, v in self._model.frozen.items() if k not in state.weights})
            elif self._context.can_opt_in:
                self._context.journal.export_statistics(state)
                if self._is_only_site:  # Its frozen layers may be random, so its first update supplies their hash.
                    state.frozen = ""
            self._initial_weights = None
        elif closed.failed or not self._begins_again(closed):
            return because_of("the run has no initial model", "the log at that site has the details", closed.missing)
        return None

    def _close_check(self, closed: CheckRound, now: float) -> Pause | None:
        if not closed.failed and self._begins_again(closed):
            return None
        if self._state.weights and not (closed.descriptions or closed.failed):
            self._is_check_due = False
            return None
        self.has_budgets |= any(each.has_budget for each in closed.descriptions.values())
        rows = closed.differences(self._required_declaration())
        blamed = {row.site for row in rows}
        agreeing = [description for site, description in closed.descriptions.items() if site not in blamed]
        if not rows and agreeing[0].query is not None:
            return self._ask_for(agreeing[0], agreeing[0].query)
        fields = {"clients": closed.cohort, "differences": rows, "seconds": now - closed.started_s}
        declared = msgspec.to_builtins(agreeing[0].declaration) if agreeing else {}
        if changed := [site for site, each in closed.descriptions.items() if each.has_other_rows]:
            fields["changed"] = changed
            notice(f"{printable(listed(changed))}: {OTHER_ROWS}")
        self._context.journal.write("check", round=closed.number, passed=not rows, declaration=declared, **fields)
        if rows:
            pause = closed.pause(rows)
            if not self._may_go_on(rows, agreeing):
                return pause
            notice(f"{pause.what}. The rounds go on, and such clients drop out of them")
            logger.info("the check has found:\n%s", table(rows))
        if not self._suspects:
            self._adopt(agreeing)
            _tell_of_own_args(closed.descriptions)
        self._is_check_due = False
        return None

    def _required_declaration(self) -> declaration.Declaration:
        """Return what the initial weights were trained with. Further training may teach them other labels."""
        trained = self._inherited.inputs.declaration
        return msgspec.structs.replace(trained, labels=()) if self._settings.rounds else trained

    def _may_go_on(self, rows: list[Difference], agreeing: list[m.Description]) -> bool:
        """A failed check stops the start of a study. Later it stops only a run that cannot do without those sites.

        A simulated client that raises is just a dropout, unless the script declares its data or spends privacy budget.
        """
        settings = self._settings
        connected = self._context.connected
        needed = settings.threshold(min(settings.clients_per_round or len(connected), len(connected)))
        if self._suspects or not agreeing or agreeing[0].query or len(connected - {row.site for row in rows}) < needed:
            return False
        if self._state.version:
            return True
        is_private = settings.noise_multiplier or settings.max_epsilon or any(each.has_budget for each in agreeing)
        is_strict = is_private or agreeing[0].declaration != declaration.Declaration()
        is_sampled = self._is_simulated and len(connected) > MAX_SIMULATED_CHECKS
        return self._is_simulated and (is_sampled or not is_strict) and all(row.what == DRY_RUN for row in rows)

    def _ask_for(self, description: m.Description, query: m.Query) -> Pause | None:
        state = self._state
        if query.name in self._pooled or (query.name in state.statistics and state.round):
            what = (
                f"the script asks for the statistics {printable(query.name)!r} with other columns or bins than before"
            )
            return Pause(what, "use the same in every call, or give the new statistics another name")
        if query.name in self._inherited.inputs.statistics and not self._inherited.statistics:
            what = f"initial_weights was trained with the statistics {printable(query.name)!r}, which are not beside it"
            return Pause(what, f"copy that run's {FILE} into its folder, or rename the statistics to pool new ones")
        if len(self._pooled) >= MAX_STATISTICS:
            return Pause(f"the script asks for more than {MAX_STATISTICS} statistics", "give many columns in one call")
        self._asked = description
        return None

    def _close_statistics(self, closed: StatisticsRound) -> Pause | None:
        self._asked = None
        if not closed.failed and self._begins_again(closed):
            return None
        if isinstance(pooled := closed.result(), Pause):
            return pooled
        name = pooled.query.name
        self._state.statistics = self._state.statistics | {name: pooled}
        self._pooled.add(name)
        fields = {"clients": pooled.clients, "withheld": pooled.withheld, "masked": self._settings.secure_aggregation}
        self._context.journal.write("statistics", name=name, **fields)
        return None

    def _begins_again(self, closed: Round) -> bool:
        """Return whether a site has left, and note that. With a model, only statistics need every site."""
        has_left = any(reason != "deadline" for reason in closed.missing.values())
        if not has_left or (self._state.weights and isinstance(closed, CheckRound)):
            return False
        self._interruptions += 1
        if self._interruptions > MAX_INTERRUPTIONS:
            closed.failed |= closed.missing
            return False
        self.is_interrupted = not self._state.weights
        self._is_check_due = self._context.is_checked
        self._asked = None
        if self.is_interrupted:  # The site may come back with other data.
            self._state.statistics = dict(self._inherited.statistics)
            self._pooled = set()
        return True

    def _adopt(self, agreeing: list[m.Description]) -> None:
        state = self._state
        first = agreeing[0]
        state.declaration = first.declaration
        state.adapter = first.adapter
        state.agreed = declaration.agreement(first.declaration, first.adapter)
        for name in ("script", "function") if self._settings.same_script is not False else ():
            if known := next(filter(None, (getattr(each, name) for each in agreeing)), ""):
                state.agreed[name] = known
        if not state.weights:
            self._model = first
            self._compare_with_inherited()
        self._context.journal.export_statistics(state)

    def _compare_with_inherited(self) -> None:
        state = self._state
        inherited = self._inherited
        for part in ("columns", "labels", "units"):  # The check has stopped for the differences that are always wrong.
            if (before := getattr(inherited.inputs.declaration, part)) and before != getattr(state.declaration, part):
                notice(f"the sites declare other {part} than the run that has trained initial_weights")
        if reused := sorted(inherited.statistics.keys() - self._pooled):
            notice(f"the statistics {listed(reused)} are those of the run that has trained initial_weights")


def _tell_of_own_args(descriptions: dict[str, m.Description]) -> None:
    for site, description in descriptions.items():
        if description.own_args:
            notice(printable(f"site {site} uses its own value for the server's args {listed(description.own_args)}"))
