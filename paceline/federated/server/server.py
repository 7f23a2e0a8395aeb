"""The `Server`: membership, and the sequence of preparation, training and evaluation rounds."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import numpy as np

from paceline.federated.messages import Finish, Ledgers, MaskedUpdate, Message, Tensors, Update
from paceline.federated.privacy import site_ledgers
from paceline.federated.server import best, global_model, sampling
from paceline.federated.server.aggregation import average_metrics
from paceline.federated.server.buffered_round import BufferedRound
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.failing_sites import FailingSites
from paceline.federated.server.mechanism import BUDGET_SPENT, Mechanism
from paceline.federated.server.pauses import SITE_FIX, Pause, Verdict, VoidRounds, because_of
from paceline.federated.server.preparation import Preparation
from paceline.federated.server.private_mechanism import PrivateMechanism
from paceline.federated.server.rounds import Context, EvaluationRound, Outgoing, Round, TrainingRound
from paceline.federated.server.secure_round import SecureRound
from paceline.federated.server.state import Journal, State
from paceline.federated.settings import Settings
from paceline.federated.statistics.result import Inherited
from paceline.utils.log import notice

RECONNECT_S = 60.0
"""Without `deadline_s`, a restarted server waits this long for the other clients after the first has reconnected."""

VOID = {
    "empty": "it has no update with a weight above 0",
    "too_few": "it has fewer updates than min_clients",
    "overflow": "its average makes a weight overflow",
}


class Server:
    """Runs a federation. A driver reports what happens and when, and sends the messages that each call returns.

    Args:
        settings: The federation's settings.
        journal: Receives events, checkpoints and the final weights.
        state: A checkpoint to resume from.
        initial_weights: Values that replace those of the first client's untrained model.
        inherited: The declaration and statistics that belong to `initial_weights`.
        local_from: Returns a client's `Task.local_from`.
        study: The name under which sites keep the run's results.
        deployed: Whether the clients are real sites. All of those are checked, and they get the settings' `args`.

    Attributes:
        done: The run is over, or has paused.
        pause: Why the run has paused, if it has.
    """

    def __init__(
        self,
        settings: Settings,
        journal: Journal | None = None,
        state: State | None = None,
        initial_weights: Tensors | None = None,
        inherited: Inherited | None = None,
        local_from: Callable[[str], tuple[str, int] | None] = lambda _: None,
        study: str = "",
        deployed: bool = False,
    ) -> None:
        self.settings = settings
        self.journal = journal or Journal()
        self.state = state or State()
        self.mechanism = (PrivateMechanism if settings.noise_multiplier else Mechanism)(settings, self.state)
        self.done = False
        self.pause: Pause | None = None
        self._context = Context(
            settings, self.state, self.journal, self.mechanism, study, settings.args if deployed else {}, local_from
        )
        self.connected = self._context.connected
        self._preparation = Preparation(self._context, initial_weights, inherited or Inherited(), not deployed)
        if not (self.state.weights and self._end_reason()):
            self._preparation.check()
        self._void = VoidRounds(self._context)
        self._failing = FailingSites()
        self._expected_by_s: dict[str, float] = {}
        self._rejoin_by_s = math.inf
        self._round: Round | None = None
        self._upcoming: BufferedRound | None = None  # FedBuff's next round already has clients in training.
        self._started = False
        self._start_by_s = math.inf
        # The checkpoint of a round precedes its evaluation, so a resume repeats one that matters.
        is_needed = settings.best_metric or self._end_reason()
        self._evaluated = (0 if settings.rounds else -1) if is_needed else self.state.round
        self._roster_saved = True
        self._planned_epsilon = 0.0

    @property
    def is_paused(self) -> bool:
        return self.pause is not None

    @property
    def failure(self) -> str:
        """The reason for the pause, with the cause at each site, or ""."""
        return "" if self.pause is None else self.pause.what + self.pause.details

    @property
    def fix(self) -> str:
        """What to do before resuming a paused run."""
        return "" if self.pause is None else self.pause.fix

    @property
    def ledgers(self) -> dict[str, Any]:
        """The copies of the sites' privacy ledgers, as JSON values by site."""
        return dict(self.state.ledgers)

    def restore_ledgers(self, ledgers: Mapping[str, Any]) -> None:
        """Add the `ledgers` of earlier studies with the same sites. Raises msgspec.ValidationError."""
        for client, copy in msgspec.convert(ledgers, dict[str, Ledgers]).items():
            self.state.ledgers[client] = site_ledgers.merge(self.state.ledgers.get(client, {}), copy)

    def note_late(self, client: str, message: Message) -> None:
        """Count the privacy cost of an update, even if no round will use it. `handle` calls this too."""
        if isinstance(message, Update | MaskedUpdate) and client in self.state.clients:
            self.mechanism.note_update(client, message)
            self._preparation.compare(client, message.traits)

    @property
    def deadline(self) -> float:
        """The time at which to call `tick`, or infinity."""
        return min([self._start_by_s, self._rejoin_by_s, *(each.deadline for each in self._open_rounds())])

    @property
    def open_round(self) -> Round | None:
        """The round that waits for answers, or None if the server is done or waits for clients to connect."""
        return self._round

    def add(self, client: str) -> int:
        """Enrol or reinstate a client if necessary, and return its index, which never changes."""
        state = self.state
        if client in state.revoked:
            state.revoked.remove(client)
            state.roster_changed = True
            self._roster_saved = False
        elif client not in state.clients:
            state.clients[client] = len(state.clients)
            self._roster_saved = False
        return state.clients[client]

    def connect(self, client: str, now: float) -> Outgoing:
        """Make an authenticated client available from the next round on. A task of its old connection is dropped."""
        self.add(client)
        self.connected.add(client)
        self._expected_by_s.pop(client, None)
        if self.done:
            self._send_finish([client])
        elif not self._started and self.state.weights:
            self._start_by_s = min(self._start_by_s, now + (self.settings.deadline_s or RECONNECT_S))
        return self.drop(client, now, "reconnected")

    def disconnect(self, client: str, now: float, reason: str = "disconnected") -> Outgoing:
        """Stop waiting for a client, and leave it out of cohorts until it connects again."""
        settings = self.settings
        if reason == "revoked":
            self._expected_by_s.pop(client, None)
        elif client in self.connected and not (settings.clients_per_round or settings.method.asynchronous):
            self._expected_by_s[client] = now + min(settings.rejoin_s, settings.deadline_s or math.inf)
        self.connected.discard(client)
        return self.drop(client, now, reason)

    def revoke(self, client: str, now: float) -> Outgoing:
        """Remove a client from the federation. An update that it has already delivered still counts."""
        if client in self.state.clients and client not in self.state.revoked:
            self.state.revoked.add(client)
            self.state.roster_changed = True
            self._save()
            self.journal.write("revoked", round=self.state.round, client=client)
        return self.disconnect(client, now, "revoked")

    def drop(self, client: str, now: float, reason: str = "dropout") -> Outgoing:
        """Stop waiting for a client's current task."""
        for each in self._open_rounds():
            each.drop(client, reason)
        return self._advance(now)

    def handle(self, client: str, message: Message, now: float) -> Outgoing:
        """Take a client's message. Late, repeated and unsolicited messages are ignored."""
        self.note_late(client, message)
        for each in self._open_rounds():
            each.expire(math.nextafter(now, -math.inf))  # An answer exactly at the deadline is in time.
            each.handle(client, message, now)
        return self._advance(now)

    def tick(self, now: float) -> Outgoing:
        """Drop the clients whose deadline has passed."""
        for each in self._open_rounds():
            each.expire(now)
        return self._advance(now)

    def stop(self, reason: str) -> Outgoing:
        """End the run with the model of the last closed round."""
        if not self.done:
            self._finish(reason)
        return self._take_outbox()

    def _open_rounds(self) -> list[Round]:
        return [each for each in (self._round, self._upcoming) if each]

    def _take_outbox(self) -> Outgoing:
        outgoing = self._context.outbox
        self._context.outbox = []
        return outgoing

    def _advance(self, now: float) -> Outgoing:
        while not self.done and self._has_started(now):
            if self._round is None:
                self._round = self._next_round(now)
                if self._round is None:
                    break
                if not self._roster_saved:  # A client must keep the index that it is about to learn.
                    self._save()
                self._round.start(now)
            if not self._round.poll(now):
                break
            closed = self._round
            self._round = None
            if closed.wants_check:
                self._opt_in(closed)
            elif isinstance(closed, TrainingRound):
                self.pause = self._close_training(closed, now)
            elif isinstance(closed, EvaluationRound):
                self.pause = self._close_evaluation(closed, now)
            else:
                self.pause = self._close_preparation(closed, now)
            if self.pause is not None:
                self._finish("paused")
        return self._take_outbox()

    def _has_started(self, now: float) -> bool:
        state = self.state
        expected = enrolled = max(len(state.clients) - len(state.revoked), 1)
        if not state.weights:
            expected = min(self.settings.clients, enrolled) if state.revoked else self.settings.clients
        if len(self.connected) >= expected or now >= self._start_by_s:
            self._started = True
            self._start_by_s = math.inf
        return self._started

    @property
    def _has_budgets(self) -> bool:
        """Whether sites spend privacy budgets of their own when they train."""
        privacy = self.state.privacy
        return bool(self._preparation.has_budgets or privacy.get("has_budgets") or privacy.get("example_epsilon"))

    @property
    def _has_stalled(self) -> bool:
        """Whether several of the last rounds were skipped, and not just for a lack of data."""
        return 0 < self.state.missed_since < self.state.round

    def _end_reason(self) -> str:
        state = self.state
        if state.round >= self.settings.rounds:
            return "incomplete" if self._has_stalled or (state.round and not state.version) else "completed"
        if self._has_budgets and state.round + state.repeats >= self.settings.rounds:
            return BUDGET_SPENT  # Those attempts were made before any update had revealed a budget.
        return "stopped early" if best.is_out_of_patience(state, self.settings) else self.mechanism.stop_reason()

    def _candidates(self) -> list[str]:
        busy = self._upcoming.busy if self._upcoming else {}
        return [client for client in self.state.clients if client in self.connected and client not in busy]

    def _next_round(self, now: float) -> Round | None:
        """Return the next round, or None if the run is over or has to wait for clients."""
        settings = self.settings
        state = self.state
        self._rejoin_by_s = math.inf
        if self._preparation.is_due:
            return self._preparation.next_round(self._candidates(), now) if self.connected else None
        if end := self._end_reason():
            self._upcoming = None
        every = settings.evaluate_every
        evaluates = state.weights and every and self._evaluated < state.round and (end or state.round % every == 0)
        if end and not evaluates:
            self._finish(end)
            return None
        if (rejoin_by_s := max(self._expected_by_s.values(), default=now)) > now:
            self._rejoin_by_s = rejoin_by_s
            return None
        if evaluates:
            size = settings.evaluate_clients or (0 if end or settings.best_metric else settings.clients_per_round)
            cohort = sampling.fixed(self._candidates(), size, np.random.default_rng([settings.seed, state.round, 1]))
            return EvaluationRound(self._context, state.round, cohort, now)
        return self._training_round(state.round + 1, now) if len(self.connected) >= settings.threshold(0) else None

    def _training_round(self, number: int, now: float) -> TrainingRound:
        if (planned := self.mechanism.planned_epsilon()) > self._planned_epsilon * (1 + 1e-9):
            self._planned_epsilon = planned  # It rises only if clients turn out to keep state.
            self.journal.write("budget", epsilon=planned, delta=self.settings.delta)
        if self.state.roster_changed:
            self.settings.method.on_revoke(self.state.algorithm)
            self.state.roster_changed = False
        if self.settings.method.asynchronous:
            upcoming = self._upcoming
            self._upcoming = None
            return upcoming or BufferedRound(self._context, number, now)
        kind = SecureRound if self.settings.secure_aggregation else TrainingRound
        cohort = self.mechanism.sample(self._candidates(), number)
        is_asked = len(cohort) >= self.settings.threshold(0) or self.settings.on_void == "skip"
        return kind(self._context, number, cohort if is_asked else [], now)

    def _opt_in(self, closed: Round) -> None:
        """Discard the round in which a script has asked for the check, as a restart would."""
        self.state.has_opted_in = True
        self._upcoming = None
        self.state.repeats += closed.has_trained
        self._preparation.check()

    def _close_preparation(self, closed: Round, now: float) -> Pause | None:
        pause = self._preparation.close(closed, now)
        if self._preparation.is_interrupted:
            self._started = False
        elif pause is None and not self._preparation.is_due:
            self._save()
        return pause

    def _close_training(self, closed: TrainingRound, now: float) -> Pause | None:
        state = self.state
        total = closed.total()
        self._failing.add(closed, total.clients)
        average = self.mechanism.average(total, closed.layout)
        attempt = state.attempt
        if average is None:
            status = "too_few" if total.weight else "empty"
        elif global_model.apply(state, self.settings.method, closed.layout, average, total.updates):
            status = "applied"
            state.accepted.update({client: closed.task_round(client) for client in total.clients})
        else:
            status = "overflow"
        reason = closed.fields.get("reason") or VOID.get(status)
        verdict = Verdict()
        if total.updates and not reason:
            self._void.reset()
        elif not self.mechanism.stop_reason() or self.settings.on_void == "skip":
            verdict = self._void.add(closed, reason, self._has_budgets)
        self._count(closed, status, verdict.is_skipped)
        self._save()
        fields = {"status": status, "attempt": attempt, "updates": total.updates, "weight": total.weight}
        fields |= {"reason": reason, "skipped": verdict.is_skipped} if reason else {}
        self._record("round", closed, now, fields | self.mechanism.report())
        if isinstance(closed, BufferedRound):
            self._upcoming = BufferedRound(self._context, state.round + 1, now, closed)
        if total.updates and not reason:
            return None
        if self._end_reason():
            return self._pause_at_end(closed)
        if verdict.pause is None and self._void.streak.suspects and not self.settings.method.asynchronous:
            self._preparation.check(self._void.streak.suspects)
        return verdict.pause

    def _count(self, closed: TrainingRound, status: str, is_skipped: bool) -> None:
        """Move on to the next round, or to the next attempt at this one."""
        state = self.state
        if status != "applied" and not is_skipped:
            state.attempt += 1
            state.repeats += closed.has_trained
            return
        if is_skipped and self.settings.best_metric and self._evaluated == state.round and state.version:
            self._evaluated = closed.number  # An unchanged model must not use up `patience`.
        state.round = closed.number
        state.attempt = 0
        if status == "applied":
            state.missed_since = 0
        elif closed.missing or status == "overflow":
            state.missed_since = state.missed_since or closed.number

    def _pause_at_end(self, closed: TrainingRound) -> Pause | None:
        """Return a pause if failures have kept all rounds, or the last ones, from using an update."""
        state = self.state
        causes = self._void.streak.causes | closed.missing
        is_private = self._has_budgets or self.settings.noise_multiplier
        can_go_back = state.missed_since and self.settings.on_void != "skip" and not is_private
        if not state.accepted and causes:  # Noise alone is no result.
            pause = because_of("no round has used an update", "that site's log has the details", causes)
        elif can_go_back and self._has_stalled and self._void.streak.failed:
            pause = because_of(f"round {state.missed_since} and all later ones could not be applied", SITE_FIX, causes)
        else:
            return None
        if can_go_back:  # The model is still that of the round before, so a resume continues there.
            state.round = state.missed_since - 1
            state.missed_since = 0
        return pause

    def _close_evaluation(self, closed: EvaluationRound, now: float) -> Pause | None:
        results = closed.results()
        self._evaluated = closed.number
        name = self.settings.best_metric
        if name:
            results["is_best"] = best.consider(self.state, self.settings, closed, results)
            self._save()
        self._record("evaluation", closed, now, results)
        reported = sorted(
            {each for weights in results["weights"].values() for each in weights} - results["arrays"].keys()
        )
        if name and self.state.best is None and name not in reported and (closed.metrics or closed.failed):
            what = f"no site has reported {name!r}, which chooses the best model"
            flag = "--maximize" if self.settings.maximize else "--minimize"
            fix = f"report it in the script, or correct {flag}; the sites have reported "
            return Pause(what, fix + (printable(listed(reported)) or "nothing"))
        if not self.settings.rounds and closed.missing and not closed.metrics:
            return because_of("no site has evaluated the model", "the log at that site has the details", closed.missing)
        return None

    def _record(self, kind: str, closed: Round, now: float, fields: dict[str, Any]) -> None:
        common = {"seconds": now - closed.started_s, "offline": closed.offline}
        if "metrics" not in fields:
            common["metrics"] = average_metrics(closed.metrics.values())
        self.journal.write(kind, round=closed.number, **{**closed.counts, **common, **fields, **closed.fields})

    def _save(self) -> None:
        self.journal.save(self.state)
        self._roster_saved = True

    def _finish(self, reason: str) -> None:
        state = self.state
        self.done = True
        self._round = None
        self._upcoming = None
        self._start_by_s = self._rejoin_by_s = math.inf
        if self.is_paused and not state.version:  # The repair may change the model, the declaration or the data.
            state.weights = {}
            state.statistics = {}
            state.agreed = {}
            state.frozen = ""
            state.adapter = ""
        if state.privacy or self.is_paused:  # A late update may have raised ε since the last checkpoint.
            self._save()
        if state.weights:
            self.journal.export(state)
        fields = self.mechanism.report() | {"skipped": state.round - state.version}
        if found := best.current(state, self.settings):
            fields["best"] = {"round": found.round, "metric": found.metric, "value": found.value}
        if state.version and not self.is_paused and (warning := self._failing.warning(len(state.clients))):
            notice(warning)
            fields["failing_sites"] = self._failing.count
        self.journal.write("finish", round=state.round, reason=reason, failure=self.failure, fix=self.fix, **fields)
        self._send_finish(self._candidates())

    def _send_finish(self, clients: list[str]) -> None:
        state = self.state
        pause = self.pause
        fields = dict[str, Any]()
        if found := best.current(state, self.settings):
            fields = {"best": state.best_weights, "best_round": found.round}
        for client in clients:
            if pause is not None:
                cause = pause.blamed.get(client)
                fields = {
                    "weights": {},
                    "blamed": cause is not None,
                    "paused": f"{pause.what}:{cause}" if cause else pause.what,
                }
            self._context.outbox.append((client, self._context.task(Finish, client, state.round, **fields)))
