"""The round of FedBuff, which ends when its buffer is full and hands its unfinished clients to the next round."""

from typing import NamedTuple, cast

import numpy as np
import torch

from paceline.federated.algorithms import FedBuff
from paceline.federated.messages import Metrics, Tensors, Update
from paceline.federated.server.aggregation import Aggregator, Total
from paceline.federated.server.rounds import Context, TrainingRound
from paceline.federated.update_layout import difference


class Origin(NamedTuple):
    """The global model from which a client has started."""

    round: int
    version: int


class BufferedRound(TrainingRound):
    """Keeps `clients_per_round` clients training. A client contributes at most one update to a buffer.

    Attributes:
        busy: The clients that are training, or whose update has not been applied yet.
    """

    def __init__(self, context: Context, number: int, now: float, previous: BufferedRound | None = None) -> None:
        super().__init__(context, number, [], now)
        self._method = cast(FedBuff, context.settings.method)
        self.pending = previous.pending if previous else {}
        self.busy: dict[str, Origin] = previous.busy if previous else {}
        self._arrived: dict[str, tuple[np.ndarray, Metrics, Tensors]] = previous._arrived if previous else {}  # noqa: SLF001
        self._applied: dict[str, Origin] = {}
        self._untried: list[str] = []

    def start(self, now: float) -> None:
        self.started_s = now
        self._untried = sorted(self.context.connected - self.busy.keys(), key=self.context.state.clients.__getitem__)
        self.context.mechanism.generator(self.number).shuffle(self._untried)

    def poll(self, now: float) -> bool:
        if len(self._arrived) >= self._method.buffer:
            return True
        concurrency = self.context.settings.clients_per_round or len(self.context.connected)
        while self._untried and len(self.pending) < concurrency:
            client = self._untried.pop()
            self.counts["sampled"] += 1
            self.busy[client] = Origin(self.number, self.context.state.version)
            self.ask(client, self.train_task(client, self._method.buffer), now)
        return not self.pending

    def receive(self, client: str, message: Update, now: float) -> None:
        vector, weight = self.validate(client, message, now)
        if weight:
            self._arrived[client] = vector, message.metrics, self.layout.buffers
        else:
            del self.busy[client]

    def on_dropout(self, client: str) -> None:
        del self.busy[client]

    def total(self) -> Total:
        state = self.context.state
        clients = sorted(list(self._arrived)[: self._method.buffer], key=state.clients.__getitem__)
        aggregator = Aggregator(self.context.settings, self.layout.size, clients)
        for client in clients:
            vector, metrics, buffers = self._arrived.pop(client)
            self.take_metrics(client, metrics)
            origin = self._applied[client] = self.busy.pop(client)
            staleness = state.version - origin.version
            self.counts["max_staleness"] = max(self.counts["max_staleness"], staleness)
            vector[: self.layout.buffers_start] *= self._method.discount(staleness)
            if buffers is not self.layout.buffers:  # The update has waited through a server step.
                for name, delta in self.layout.split(vector)[2].items():
                    delta += torch.from_numpy(difference(buffers[name], state.weights[name]))
            aggregator.add(client, vector, 1.0)
        return aggregator.total()

    def task_round(self, client: str) -> int:
        return self._applied[client].round
