"""Run the coordinator with mock gossip workers under an arbitrary schedule.

A worker's round ends when all its neighbours have started it. Workers block as in `paceline.workers.gossip`.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from paceline.links.collectives.gossip_graphs import Graph
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo
from paceline.protocol.backends.gossip import GossipBackend
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from tests.support.protocol_world import SPEC

WAITS = ("joining", "drawing", "standing", "finished")
"""Doing this, a worker hears what it is told."""


@dataclass(eq=False)
class Worker:
    """A mock worker. `doing` is its script's state, `until` the last round that it must mix, and `meets` the group in
    which it is broadcasting or averaging weights."""

    rank: int
    incarnation: int
    inbox: deque[m.Message] = field(default_factory=deque)
    outbox: deque[m.Message] = field(default_factory=deque)
    doing: str = "joining"
    group: m.Group | None = None
    done: int = 0
    until: int | None = None
    meets: tuple[int, ...] = ()
    grants: tuple[int, ...] = ()
    step: int = 0
    epoch: int = 0


class World:
    """The coordinator and its workers. `choose(n)` drives the schedule by picking a number below n."""

    def __init__(
        self, workers: int, examples: int, epochs: int, on_failure: str, graph: Graph, choose: Callable[[int], int]
    ) -> None:
        self.choose = choose
        self.examples = examples
        self.epochs = epochs
        self.graph = graph
        state = RunState(workers, 1, BSP(), "fixed", 10.0, 60.0, on_failure, 4, complete="mixed")
        self.coordinator = Coordinator(state)
        self.workers: dict[int, Worker] = {}
        self.met: dict[int, set[int]] = {}
        """Who has come to share values in each generation, or to average them."""
        self.given: dict[tuple[int, int], int] = {}
        """In how many rounds of a generation a worker has given its values."""
        self.epochs_ended: list[dict[str, Any]] = []
        self.rounds: set[int] = set()
        """How many each worker has made in the end."""
        self.lost = 0
        self.saved: int | None = None
        self.end: EndRun | None = None
        self._decide(self.coordinator.connect(("server", 0), 0, 0.0))
        for rank in range(workers):
            self.join(rank)

    # What may happen --------------------------------------------------------------------------------------------------

    def moves(self) -> list[Callable[[], None]]:
        """Return every possible next event, except for failures and joins."""
        found: list[Callable[[], None]] = []
        for worker in self.workers.values():
            is_busy = worker.until is not None or worker.meets
            if worker.outbox:
                found.append(lambda w=worker: self._hear(w, w.outbox.popleft()))  # type: ignore[misc]
            if is_busy and any(isinstance(message, m.Group) for message in worker.inbox):
                found.append(lambda w=worker: self._break(w))  # type: ignore[misc]
            elif worker.meets and self._have_met(worker):
                found.append(lambda w=worker: self._part(w))  # type: ignore[misc]
            elif worker.until is not None and not worker.meets and self._has_round(worker):
                found.append(lambda w=worker: self._mixed(w))  # type: ignore[misc]
            elif worker.inbox and worker.doing in WAITS and not is_busy:
                found.append(lambda w=worker: self._take(w, w.inbox.popleft()))  # type: ignore[misc]
            elif worker.doing == "computing" and not is_busy:
                found.append(lambda w=worker: self._step(w))  # type: ignore[misc]
        return found

    def join(self, rank: int) -> None:
        """Start a new worker, or restart a failed one."""
        newest = self.coordinator.run.membership.incarnations.get(("worker", rank), -1)
        worker = self.workers[rank] = Worker(rank, newest + 1)
        self._decide(self.coordinator.connect(("worker", rank), worker.incarnation, 0.0))
        worker.outbox.append(m.Register(SPEC, m.DataSpec(self.examples, 1 + rank % 2), f"{rank}", "host"))

    def kill(self, rank: int) -> None:
        """Kill a worker and drop its unsent messages."""
        worker = self.workers.pop(rank)
        self.lost += 1
        self._decide(self.coordinator.disconnect(("worker", rank), worker.incarnation, "its link closed", 0.0))

    def mortal(self) -> list[int]:
        """Return the workers that can die without losing the only copy of the model."""
        if self.coordinator.run.phase != "running" or self.coordinator.run.training is None:
            return []
        meeting = self.coordinator.run.training.backend
        assert isinstance(meeting, GossipBackend)
        return [rank for rank, w in self.workers.items() if w.doing != "gone" and meeting.peers.synced - {rank}]

    # A worker ---------------------------------------------------------------------------------------------------------

    def _take(self, worker: Worker, message: m.Message) -> None:
        match message:
            case m.Release(-1):
                assert message.group is not None
                self._regroup(worker, message.group)
                self._draw(worker)
            case m.Group():
                self._regroup(worker, message)
            case m.ContributeZeros(last):
                assert worker.doing in ("standing", "finished"), "who is told to fill in has no step to make"
                if worker.done <= last:
                    self._begin(worker, last)
            case m.Batch(grant):
                worker.grants, worker.doing = (grant,), "computing"
            case m.NoBatch():
                worker.doing = "standing"
                worker.outbox.append(m.RequestBatch(worker.epoch, wait=True))
            case m.EpochOver(epoch) if epoch == worker.epoch:
                worker.epoch += 1
                self._draw(worker)
            case m.AverageModels(group):
                worker.group = group
                self._meet(worker, tuple(member.rank for member in group.members))
            case m.Goodbye(save):
                self.rounds.add(worker.done)
                worker.doing = "gone"
                if save:
                    self.saved = worker.rank
                    worker.outbox.append(m.WeightsSaved())

    def _draw(self, worker: Worker) -> None:
        worker.doing = "finished" if worker.epoch == self.epochs else "drawing"
        is_over = worker.doing == "finished"
        worker.outbox.append(m.Finished() if is_over else m.RequestBatch(worker.epoch, wait=False))

    def _step(self, worker: Worker) -> None:
        assert worker.group is not None
        worker.outbox.append(m.AllReduceStarted(worker.step, generation=worker.group.generation, round=worker.done))
        self._begin(worker, worker.done)

    def _begin(self, worker: Worker, last: int) -> None:
        assert worker.group is not None
        self.given[worker.group.generation, worker.rank] = worker.done + 1
        worker.until = last

    def _has_round(self, worker: Worker) -> bool:
        """Whether all neighbours have begun the round that this worker is in."""
        assert worker.group is not None
        ranks = [member.rank for member in worker.group.members]
        row = self.graph.mixing(worker.done, ranks)[ranks.index(worker.rank)]
        return all(self.given.get((worker.group.generation, ranks[place]), 0) > worker.done for place in row)

    def _mixed(self, worker: Worker) -> None:
        """A round is over. One step in eight had a gradient that was not finite."""
        worker.done += 1
        assert worker.until is not None
        last, worker.until = worker.until, None
        if worker.done <= last:
            self._begin(worker, last)
        elif worker.doing == "computing":
            is_sound = self.choose(8)
            said = m.Announce(worker.step, 0, 1.0, worker.grants, ())
            worker.outbox.append(said if is_sound else m.ReturnBatches(worker.grants, skip=True))
            worker.step += 1
            self._draw(worker)

    def _regroup(self, worker: Worker, group: m.Group) -> None:
        """Restart the rounds in a new group. New members first copy the model."""
        assert worker.group is None or group.generation > worker.group.generation
        worker.group, worker.done = group, 0
        ranks = (group.source, *group.new)
        self._meet(worker, ranks if group.new and worker.rank in ranks else ())

    def _break(self, worker: Worker) -> None:
        """Cancel the worker's current exchange, to retry it in the new group."""
        group = next(message for message in worker.inbox if isinstance(message, m.Group))
        worker.inbox.remove(group)
        worker.until = None
        self._regroup(worker, group)

    def _meet(self, worker: Worker, ranks: tuple[int, ...]) -> None:
        assert worker.group is not None
        worker.meets = ranks
        if ranks:
            self.met.setdefault(worker.group.generation, set()).add(worker.rank)

    def _have_met(self, worker: Worker) -> bool:
        """Whether all have come; or one is lost for good, as the run is over."""
        assert worker.group is not None
        late = set(worker.meets) - self.met[worker.group.generation]
        return not late or (self.coordinator.run.phase == "saving" and not late <= self.workers.keys())

    def _part(self, worker: Worker) -> None:
        assert worker.group is not None
        if worker.rank in worker.group.new:
            worker.outbox.append(m.WeightsDigest("", worker.group.generation))
        worker.meets = ()

    # The coordinator --------------------------------------------------------------------------------------------------

    def _hear(self, worker: Worker, message: m.Message) -> None:
        self._decide(self.coordinator.receive(("worker", worker.rank), worker.incarnation, message, 0.0))

    def _decide(self, outs: list[Action]) -> None:
        for out in outs:
            match out:
                case SendTo(("worker", rank), message):
                    if rank in self.workers:
                        self._tell(self.workers[rank], message)
                case LogEvent("epoch", fields):
                    self.epochs_ended.append(fields)
                case EndRun():
                    self.end = out

    def _tell(self, worker: Worker, message: m.Message) -> None:
        if isinstance(message, m.Group):
            worker.inbox = deque(other for other in worker.inbox if not isinstance(other, m.ContributeZeros | m.Group))
        worker.inbox.append(message)
