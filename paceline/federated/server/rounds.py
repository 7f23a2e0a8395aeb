"""The exchanges between the server and a cohort: initialization, training and evaluation."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from paceline.errors import FrameError
from paceline.federated import array_metrics
from paceline.federated.boundary import BudgetError
from paceline.federated.compression import decompress
from paceline.federated.messages import (
    Description,
    Evaluate,
    Evaluation,
    Failure,
    Initial,
    Initialize,
    Message,
    Metrics,
    Notice,
    Task,
    Tensors,
    Train,
    Update,
    WantsCheck,
)
from paceline.federated.model_tensors import shapes_of
from paceline.federated.server import global_model
from paceline.federated.server.aggregation import MAX_WEIGHT, Aggregator, Total, average_metrics, means, refusals
from paceline.federated.server.mechanism import Mechanism
from paceline.federated.server.state import Journal, State
from paceline.federated.settings import Settings
from paceline.federated.update_layout import UpdateLayout

Outgoing = list[tuple[str, Any]]
"""Messages, each with the name of the client to send it to."""

MAX_NOTICES = 20
_PAYLOAD_FIELDS = frozenset(["weights", "delta", "buffers", "extras", "arrays", "words", "shares"])


@dataclass
class Context:
    """The parts of the server that rounds use."""

    settings: Settings
    state: State
    journal: Journal
    mechanism: Mechanism
    study: str = ""
    args: dict[str, Any] = field(default_factory=dict)
    local_from: Callable[[str], tuple[str, int] | None] = lambda _: None
    connected: set[str] = field(default_factory=set)
    outbox: Outgoing = field(default_factory=list)

    def __post_init__(self) -> None:
        self._sent_settings = self.settings.for_clients()
        self._notices: dict[str, tuple[Notice, ...]] = {}

    @property
    def is_checked(self) -> bool:
        """Whether the settings or a script have asked for the check, which calls the train function further times."""
        if self.settings.check is not None:
            return self.settings.check
        return bool(self.state.has_opted_in or self.settings.same_script or not self.settings.rounds)

    @property
    def can_opt_in(self) -> bool:
        return self.settings.check is None and not self.is_checked

    def tell(self, client: str, text: str, is_refusal: bool = False) -> None:
        """Add a notice to the client's next task."""
        self._notices[client] = (*self._notices.get(client, ()), Notice(text, is_refusal))[-MAX_NOTICES:]

    def task[TaskKind: Task](self, kind: type[TaskKind], client: str, number: int, **fields: Any) -> TaskKind:
        """Build a message that carries the current global model."""
        state = self.state
        index = state.clients[client]
        accepted = state.accepted.get(client, 0)
        fields.setdefault("weights", state.weights)
        fields.setdefault("agreed", state.agreed)
        return kind(
            settings=self._sent_settings,
            round=number,
            index=index,
            accepted=accepted,
            run=state.run,
            frozen=state.frozen,
            statistics=state.statistics,
            study=self.study,
            args=self.args,
            attempt=state.attempt,
            accepted_at_best=state.best_accepted.get(client, 0),
            ledgers=state.ledgers.get(client, {}),
            local_from=self.local_from(client),
            notices=self._notices.pop(client, ()),
            can_opt_in=self.can_opt_in,
            **fields,
        )


class Request(NamedTuple):
    """An unanswered message: its round, and when it was sent."""

    round: int
    sent_s: float


class Round:
    """Tracks requests, deadlines and dropouts. Subclasses implement `start` and `receive`."""

    phase: str
    answers: tuple[type[Message], ...]
    """The message types that `receive` takes. Others are late answers to an earlier task, and are ignored."""

    def __init__(self, context: Context, number: int, cohort: list[str], now: float) -> None:
        self.context = context
        self.number = number
        self.cohort = cohort
        self.started_s = now
        self.pending: dict[str, Request] = {}
        self.metrics: dict[str, Metrics] = {}
        self.counts = Counter(sampled=len(cohort), dropouts=0, rejected=0, bytes_up=0, bytes_down=0)
        self.missing: dict[str, str] = {}
        """The reason for each dropout and rejection."""
        self.failed: dict[str, str] = {}
        """Those among them that are the client's own error or an invalid answer, and so may well happen again."""
        self.wants_check = False
        """Whether a client's script has asked for the check, which voids this round."""
        self._training: set[str] = set()
        self.offline = sorted(context.state.clients.keys() - context.state.revoked - context.connected)
        self.fields: dict[str, Any] = {}
        """Further fields of the round's event."""

    @property
    def has_trained(self) -> bool:
        """Whether an update may have left a client, which costs its budget even if the update never arrives."""
        return bool(self._training)

    def start(self, now: float) -> None:
        """Send the first requests."""
        raise NotImplementedError

    def receive(self, client: str, message: Any, now: float) -> None:
        """Take a pending client's answer. Raise FrameError to reject it."""
        raise NotImplementedError

    def on_dropout(self, client: str) -> None:
        """Note that a pending client will give no valid answer."""

    def advance(self, now: float) -> None:
        """Called when no answer is pending. Begin a further phase with `ask`, or the round is over."""

    def poll(self, now: float) -> bool:
        """Send the requests that have become due, and return whether the round is over."""
        if not self.pending:
            self.advance(now)
        return not self.pending

    def ask(self, client: str, message: Message, now: float) -> None:
        """Send a request and start its deadline. A client that is no longer connected drops out at once."""
        self.pending[client] = Request(self.number, now)
        if client in self.context.connected:
            self.counts["bytes_down"] += payload_bytes(message)
            self.context.outbox.append((client, message))
            if isinstance(message, Train):
                self._training.add(client)
        else:
            self.drop(client, "disconnected")

    def handle(self, client: str, message: Message, now: float) -> None:
        if client not in self.pending or getattr(message, "round", 0) != self.pending[client].round:
            return
        if isinstance(message, WantsCheck) and self.context.can_opt_in:
            del self.pending[client]
            self.wants_check = True
            self.missing[client] = "wants the check"
            self._training.discard(client)
            self.on_dropout(client)
        elif isinstance(message, Failure):
            self._training.discard(client)
            if message.error == BudgetError.__name__:
                self.context.mechanism.exhausted.add(client)
            self.failed[client] = f"{message.error}: {message.detail}" if message.detail else message.error
            self.drop(client, message.error, detail=message.detail)
        elif isinstance(message, self.answers):
            self.counts["bytes_up"] += payload_bytes(message)
            try:
                self.receive(client, message, now)
                del self.pending[client]
            except FrameError as error:
                self.failed[client] = error.what
                self._tell(client, f"was rejected: {error.what}")
                self.drop(client, error.what, rejected=True)

    def drop(self, client: str, reason: str, rejected: bool = False, detail: str = "") -> None:
        if self.pending.pop(client, None):
            self.counts["rejected" if rejected else "dropouts"] += 1
            self.missing[client] = self.failed.get(client, reason)
            fields = {"round": self.number, "phase": self.phase, "client": client, "reason": reason}
            self.context.journal.write(
                "rejected" if rejected else "dropout", **fields, **{"detail": detail} if detail else {}
            )
            self.on_dropout(client)

    def take_metrics(self, client: str, metrics: Metrics) -> None:
        """Keep a client's metrics, and refuse those that cannot enter a mean."""
        self.metrics[client] = metrics
        for name, reason in refusals(metrics).items():
            self.refuse_metric(client, name, reason)

    def refuse_metric(self, client: str, name: str, reason: str) -> None:
        fields = {"round": self.number, "phase": self.phase, "client": client, "metric": name, "reason": reason}
        self.context.journal.write("refused_metric", **fields)
        self.context.tell(client, f"round {self.number}: the metric {name[:80]!r} was refused: {reason}")

    def _tell(self, client: str, what: str) -> None:
        is_update = isinstance(self, TrainingRound)
        answer = "update" if is_update else f"answer ({self.phase})"
        self.context.tell(client, f"round {self.number}: this site's {answer} {what}", is_update)

    @property
    def deadline(self) -> float:
        """The time at which the oldest pending request expires."""
        allowed_s = self.context.settings.deadline_s
        return next(iter(self.pending.values())).sent_s + allowed_s if allowed_s and self.pending else math.inf

    def expire(self, now: float) -> None:
        while self.pending and self.deadline <= now:
            self._tell(client := next(iter(self.pending)), "was not used, because it missed the deadline")
            self.drop(client, "deadline")


class InitialRound(Round):
    """Asks one client after another for the untrained model, in the order of enrolment, until one supplies it."""

    phase = "initialize"
    answers = (Initial,)

    def __init__(
        self, context: Context, cohort: list[str], now: float, values: Tensors | None, checked: Description | None
    ) -> None:
        super().__init__(context, 0, cohort, now)
        self._values = values
        self._checked = checked
        self._untried = iter(cohort)

    def start(self, now: float) -> None:
        self.advance(now)

    def advance(self, now: float) -> None:
        while not (self.context.state.weights or self.pending or self.wants_check):
            if (client := next(self._untried, None)) is None:
                return
            self.ask(client, self.context.task(Initialize, client, 0, shapes_only=self._values is not None), now)

    def receive(self, client: str, message: Initial, now: float) -> None:
        if (checked := self._checked) is not None:  # A layer may be frozen only from round 1 on.
            shapes = {name: shape for name, shape in shapes_of(message.weights).items() if name not in checked.frozen}
            if shapes != checked.tensors:
                raise FrameError("its untrained model has other tensors than the sites have agreed on in the check")
        global_model.initialize(self.context.state, message, self._values)
        self.context.journal.write("initial", client=client, elements=sum(map(Tensor.numel, message.weights.values())))


class EvaluationRound(Round):
    """Collects the metrics of the global model after round `number`."""

    phase = "evaluate"
    answers = (Evaluation,)

    def start(self, now: float) -> None:
        self._arrays: dict[str, Tensors] = {}
        for client in self.cohort:
            self.ask(client, self.context.task(Evaluate, client, self.number), now)

    def receive(self, client: str, message: Evaluation, now: float) -> None:
        self.take_metrics(client, message.metrics)
        if message.arrays:
            self._arrays[client] = message.arrays

    def results(self) -> dict[str, Any]:
        """Return the fields of the event. A metric that the script has reported itself wins over a pooled one."""
        answered = [client for client in self.cohort if client in self.metrics]
        metrics = average_metrics(self.metrics.values())
        clients = {each: means(self.metrics[each]) for each in answered}
        weights = {
            client: {name: weight for name, (_, weight) in self.metrics[client].items() if 0 < weight <= MAX_WEIGHT}
            for client in answered
        }
        arrays = {}
        if self._arrays:
            pooled = array_metrics.pool(self._arrays)
            own = {name for each in weights.values() for name in each}
            for refusal in pooled.refused:
                self.refuse_metric(*refusal)
            for ours, theirs in (clients, pooled.by_site), (weights, pooled.weights):
                for client, values in theirs.items():
                    ours[client] |= {name: value for name, value in values.items() if name not in own}
            metrics = {k: v for k, v in pooled.scalars.items() if k not in own} | metrics
            arrays = pooled.arrays
        clients = {client: values for client, values in clients.items() if weights[client]}
        return {
            "metrics": metrics,
            "clients": clients,
            "weights": {k: v for k, v in weights.items() if v},
            "arrays": arrays,
        }


class TrainingRound(Round):
    """Sends the global model to a cohort, and validates and sums the updates."""

    phase = "train"
    answers: tuple[type[Message], ...] = (Update,)

    def __init__(self, context: Context, number: int, cohort: list[str], now: float) -> None:
        super().__init__(context, number, cohort, now)
        settings = context.settings
        state = context.state
        self.layout = UpdateLayout(state.weights, state.buffers, settings.method)
        self.extras = settings.method.broadcast(state.algorithm, len(state.clients) - len(state.revoked))
        self.aggregator = Aggregator(settings, self.layout.size, cohort)

    def start(self, now: float) -> None:
        for client in self.cohort:
            self.ask(client, self.train_task(client, self.context.mechanism.announced(len(self.cohort))), now)

    def train_task(self, client: str, cohort: int, **fields: Any) -> Train:
        return self.context.task(Train, client, self.number, extras=self.extras, cohort=cohort, **fields)

    def receive(self, client: str, message: Any, now: float) -> None:
        self.aggregator.add(client, *self.validate(client, message, now))
        self.take_metrics(client, message.metrics)

    def on_dropout(self, client: str) -> None:
        self.aggregator.add(client)

    def total(self) -> Total:
        """Return the sum of the updates. The server calls this once, when the round is over."""
        return self.aggregator.total()

    def task_round(self, client: str) -> int:
        """Return the round in which a client of the total received its task."""
        return self.number

    def validate(self, client: str, update: Update, now: float) -> tuple[np.ndarray, float]:
        """Record a valid update's event, and return its vector and weight. Raises FrameError."""
        context = self.context
        if not 0 <= update.weight <= MAX_WEIGHT:
            raise FrameError(f"the weight is {update.weight}")
        delta = decompress(context.settings.codec, update.delta, self.layout.parameters)
        vector = self.layout.flatten(delta, update.extras, update.buffers)
        weight = float(update.weight > 0) if context.settings.uniform else update.weight
        fields = {"weight": weight, "seconds": now - self.pending[client].sent_s, "metrics": means(update.metrics)}
        context.journal.write("update", round=update.round, client=client, **fields)
        return context.mechanism.clip(vector, self.layout), weight


def payload_bytes(message: Message) -> int:
    """Return the size of a message's tensors and shares."""
    total = 0
    for name in _PAYLOAD_FIELDS.intersection(message.__struct_fields__):
        if isinstance(value := getattr(message, name), Tensor):
            total += value.nbytes
        elif name == "shares":
            total += sum(map(len, value.values() if isinstance(value, dict) else value))
        elif isinstance(value, dict):
            total += sum([each.nbytes for each in value.values()])
    return total
