"""Deliver messages between the server and simulated clients in the order of virtual time."""

import hashlib
import heapq
import itertools
import logging
import math
from collections.abc import Callable
from statistics import NormalDist
from typing import Any, NamedTuple

from paceline.errors import PacelineError, TrainError, by_name
from paceline.federated import messages as m
from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server import Server
from paceline.federated.server.rounds import Outgoing
from paceline.federated.simulation.clients import Clients, Problem, Reply, Request

logger = logging.getLogger(__name__)

BATCH_CLIENTS = 64
BATCH_BYTES = 32 << 20
"""Limits on the tasks that a process of a pool gets at once."""

MAX_FAILURES = 100
"""The script counts as broken once this many clients have failed and none has trained."""


class Arrival(NamedTuple):
    """The moment at which a client answers `message`, or disconnects if that is None."""

    time_s: float
    number: int
    client: int
    message: Any


class Driver:
    """Runs one simulation. Arrival times depend only on the seed, so it does not matter where `run` computes."""

    def __init__(self, server: Server, clients: Clients, run: Callable[[list[Request]], list[Reply]]) -> None:
        self._server = server
        self._names = clients.names
        self._options = clients.options
        self._run = run
        self._now = 0.0
        self._arrivals: list[Arrival] = []
        self._numbers = itertools.count()
        self._replies: dict[int, Reply] = {}
        self._errors: dict[str, PacelineError] = {}
        self._warned: set[str] = set()
        self._has_trained = False

    def run(self) -> None:
        """Run until the server is done. If it pauses, raise the cause, with the error of a client to blame."""
        server = self._server
        for name in self._names:
            self._schedule(server.connect(name, self._now))
        while not server.done:
            if self._arrivals and self._arrivals[0].time_s <= server.deadline:
                self._schedule(self._deliver(heapq.heappop(self._arrivals)))
            elif server.deadline < math.inf:
                self._now = server.deadline
                self._schedule(server.tick(self._now))
            else:
                raise TrainError(f"round {server.state.round + 1} waits for a client that has no task")
        if (pause := server.pause) is not None:
            error = next((self._errors[name] for name in pause.blamed if name in self._errors), None)
            if error is None:
                raise TrainError(server.failure, server.fix)
            raise type(error)(f"{server.failure.rstrip()}\n{error.what}", error.fix)

    def _schedule(self, outgoing: Outgoing) -> None:
        for name, message in outgoing:
            if isinstance(message, m.Finish):
                continue
            index = self._server.state.clients[name]
            seconds = 0.0
            if isinstance(message, m.Train):
                task = (index, message.round, *([message.attempt] if message.attempt else []))
                seconds = self._training_s(task)
                if (rate := self._options.dropout) and (draw := self._uniform("dropout", *task)) < rate:
                    seconds = seconds * draw / rate
                    message = None
            if seconds <= (self._server.settings.deadline_s or math.inf):  # A late update is not worth computing.
                heapq.heappush(self._arrivals, Arrival(self._now + seconds, next(self._numbers), index, message))

    def _training_s(self, task: tuple[int, ...]) -> float:
        options = self._options
        seconds = self._options.client_s
        if options.stragglers and self._uniform("straggler", task[0]) < options.stragglers:
            seconds *= options.slowdown
        if options.jitter:
            seconds *= math.exp(NormalDist(0, options.jitter).inv_cdf(self._uniform("jitter", *task)))
        return seconds

    def _uniform(self, *key: object) -> float:
        """Return a number between 0 and 1. It needs no generator state, so a resumed run draws the same one."""
        digest = hashlib.sha256(repr((self._server.settings.seed, *key)).encode()).digest()
        return (int.from_bytes(digest[:6]) + 0.5) / 2**48

    def _deliver(self, arrival: Arrival) -> Outgoing:
        self._now = arrival.time_s
        name = self._names[arrival.client]
        if arrival.message is None:
            return self._server.drop(name, self._now, "disconnected")
        if arrival.number not in self._replies:
            batch = [arrival, *self._upcoming()]
            replies = self._run([(each.client, each.message) for each in batch])
            self._replies.update(zip((each.number for each in batch), replies, strict=True))
        answers, problem = self._replies.pop(arrival.number)
        if problem:
            self._note_failure(name, answers[0], problem)
        elif isinstance(arrival.message, m.Train):
            self._has_trained = True
        return [sent for answer in answers for sent in self._server.handle(name, answer, self._now)]

    def _upcoming(self) -> list[Arrival]:
        """Return the tasks to compute ahead of their arrival, which keeps all processes busy."""
        if self._options.processes == 1:
            return []
        model_bytes = sum(value.nbytes for value in self._server.state.weights.values())
        count = self._options.processes * min(BATCH_CLIENTS, 1 + BATCH_BYTES // (model_bytes + 1))
        waiting = (each for each in self._arrivals if each.message is not None and each.number not in self._replies)
        return heapq.nsmallest(count - 1, waiting)

    def _note_failure(self, name: str, failure: m.Failure, problem: Problem) -> None:
        """Show the first error of each class. The server learns only the class, as in a deployment."""
        is_spent = is_out_of_budget(failure.error)
        event = "has too little privacy budget left for" if is_spent else "failed in"
        error = by_name(problem.kind)(f"client {name} {event} round {failure.round}: {problem.what}", problem.fix)
        self._errors[name] = error
        if failure.error not in self._warned:
            self._warned.add(failure.error)
            logger.warning("%s", error if is_spent else f"{error}\n{problem.traceback}".rstrip())
        if len(self._errors) >= MAX_FAILURES and not (self._has_trained or self._server.state.accepted):
            raise next(iter(self._errors.values()))
