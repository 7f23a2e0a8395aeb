"""The `Server`: membership, and the sequence of initialization, training and evaluation rounds."""

from __future__ import annotations

import math

import numpy as np

from paceline.federated.messages import Finish, Message, Tensors
from paceline.federated.server import global_model, sampling
from paceline.federated.server.aggregation import average_metrics, means
from paceline.federated.server.buffered_round import BufferedRound
from paceline.federated.server.mechanism import Mechanism
from paceline.federated.server.private_mechanism import PrivateMechanism
from paceline.federated.server.rounds import Context, EvaluationRound, InitialRound, Outgoing, Round, TrainingRound
from paceline.federated.server.secure_round import SecureRound
from paceline.federated.server.state import Journal, State
from paceline.federated.settings import Settings

RECONNECT_S = 60.0
"""Without `deadline_s`, a restarted server waits this long for the other clients after the first has reconnected."""


class Server:
    """Runs a federation. A driver reports what happens and when, and sends the messages that each call returns.

    Args:
        settings: The federation's settings.
        journal: Receives events, checkpoints and the final weights.
        state: A checkpoint to resume from.
        initial_weights: Values that replace those of the first client's untrained model.

    Attributes:
        done: The run is over.
        failure: If the run ended without any training because clients failed, the last such failure.
    """

    def __init__(
        self,
        settings: Settings,
        journal: Journal | None = None,
        state: State | None = None,
        initial_weights: Tensors | None = None,
    ) -> None:
        self.settings, self.journal, self.state = settings, journal or Journal(), state or State()
        self.mechanism = (PrivateMechanism if settings.noise_multiplier else Mechanism)(settings, self.state)
        self.done, self.failure = False, ""
        self._context = Context(settings, self.state, self.journal, self.mechanism)
        self.connected = self._context.connected
        self._initial_weights = initial_weights
        self._round: Round | None = None
        self._upcoming: BufferedRound | None = None  # FedBuff's next round already has clients in training.
        self._started, self._start_by_s = False, math.inf
        self._evaluated = 0 if self._end_reason() else self.state.round
        self._roster_saved = True
        self._problem = ""

    @property
    def deadline(self) -> float:
        """The time at which to call `tick`, or infinity."""
        return min([self._start_by_s, *(each.deadline for each in self._open_rounds())])

    @property
    def open_round(self) -> Round | None:
        """The round that waits for answers, or None if the server is done or waits for clients to connect."""
        return self._round

    def add(self, client: str) -> int:
        """Enrol or reinstate a client if necessary, and return its index, which never changes."""
        state = self.state
        if client in state.revoked:
            state.revoked.remove(client)
            state.roster_changed, self._roster_saved = True, False
        elif client not in state.clients:
            state.clients[client], self._roster_saved = len(state.clients), False
        return state.clients[client]

    def connect(self, client: str, now: float) -> Outgoing:
        """Make an authenticated client available from the next round on. A task of its old connection is dropped."""
        self.add(client)
        self.connected.add(client)
        if self.done:
            self._send_final_model([client])
        elif not self._started and self.state.weights:
            self._start_by_s = min(self._start_by_s, now + (self.settings.deadline_s or RECONNECT_S))
        return self.drop(client, now, "reconnected")

    def disconnect(self, client: str, now: float, reason: str = "disconnected") -> Outgoing:
        """Stop waiting for a client, and leave it out of cohorts until it connects again."""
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
        outgoing, self._context.outbox = self._context.outbox, []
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
            closed, self._round = self._round, None
            if isinstance(closed, InitialRound):
                self._close_initial(closed)
            elif isinstance(closed, TrainingRound):
                self._close_training(closed, now)
            else:
                self._close_evaluation(closed, now)
        return self._take_outbox()

    def _has_started(self, now: float) -> bool:
        state = self.state
        expected = len(state.clients) - len(state.revoked) if state.weights else self.settings.clients
        if len(self.connected) >= expected or now >= self._start_by_s:
            self._started, self._start_by_s = True, math.inf
        return self._started

    def _end_reason(self) -> str:
        return "completed" if self.state.round >= self.settings.rounds else self.mechanism.stop_reason()

    def _candidates(self) -> list[str]:
        busy = self._upcoming.busy if self._upcoming else {}
        return [client for client in self.state.clients if client in self.connected and client not in busy]

    def _next_round(self, now: float) -> Round | None:
        """Return the next round, or None if the run is over or has to wait for clients."""
        settings, state = self.settings, self.state
        if not state.weights:
            return (
                InitialRound(self._context, self._candidates(), now, self._initial_weights) if self.connected else None
            )
        if end := self._end_reason():
            self._upcoming = None
        every = settings.evaluate_every
        if every and self._evaluated < state.round and (end or state.round % every == 0):
            size = settings.evaluate_clients or (0 if end else settings.clients_per_round)
            cohort = sampling.fixed(self._candidates(), size, np.random.default_rng([settings.seed, state.round, 1]))
            return EvaluationRound(self._context, state.round, cohort, now)
        if end:
            self._finish(end)
            return None
        return self._training_round(state.round + 1, now) if len(self.connected) >= settings.threshold(0) else None

    def _training_round(self, number: int, now: float) -> TrainingRound:
        if self.state.roster_changed:
            self.settings.method.on_revoke(self.state.algorithm)
            self.state.roster_changed = False
        if self.settings.method.asynchronous:
            upcoming, self._upcoming = self._upcoming, None
            return upcoming or BufferedRound(self._context, number, now)
        kind = SecureRound if self.settings.secure_aggregation else TrainingRound
        return kind(self._context, number, self.mechanism.sample(self._candidates(), number), now)

    def _close_initial(self, closed: InitialRound) -> None:
        if self.state.weights:
            self._initial_weights = None
            self._save()
        elif self.connected.intersection(closed.cohort):
            self._problem = closed.problem
            self._finish("failed")

    def _close_training(self, closed: TrainingRound, now: float) -> None:
        state, total = self.state, closed.total()
        average = self.mechanism.average(total, closed.layout)
        if average is None:
            status = "too_few" if total.weight else "empty"
        elif global_model.apply(state, self.settings.method, closed.layout, average, total.updates):
            status = "applied"
            state.accepted.update({client: closed.task_round(client) for client in total.clients})
        else:
            status = "overflow"
        state.round, self._problem = closed.number, closed.problem or self._problem
        self._save()
        fields = {"status": status, "updates": total.updates, "weight": total.weight, **self.mechanism.report()}
        self._record("round", closed, now, fields)
        if isinstance(closed, BufferedRound):
            self._upcoming = BufferedRound(self._context, state.round + 1, now, closed)

    def _close_evaluation(self, closed: Round, now: float) -> None:
        self._evaluated = closed.number
        clients = {client: means(closed.metrics[client]) for client in closed.cohort if closed.metrics.get(client)}
        self._record("evaluation", closed, now, {"clients": clients})

    def _record(self, kind: str, closed: Round, now: float, fields: dict[str, object]) -> None:
        common = {"metrics": average_metrics(closed.metrics.values()), "seconds": now - closed.started_s}
        self.journal.write(kind, round=closed.number, **{**closed.counts, **common, **fields, **closed.fields})

    def _save(self) -> None:
        self.journal.save(self.state)
        self._roster_saved = True

    def _finish(self, reason: str) -> None:
        self.done, self._round, self._upcoming, self._start_by_s = True, None, None, math.inf
        if self._problem and not self.state.accepted:  # Noise alone does not count as a change.
            self.failure = f"no round has changed the model; the last failure was {self._problem}"
        if self.state.weights:
            self.journal.export(self.state)
        self.journal.write(
            "finish", round=self.state.round, reason=reason, failure=self.failure, **self.mechanism.report()
        )
        self._send_final_model(self._candidates())

    def _send_final_model(self, clients: list[str]) -> None:
        self._context.outbox += [(client, self._context.task(Finish, client, self.state.round)) for client in clients]
