"""Run the coordinator with mock all-reduce workers under an arbitrary schedule.

The world continually checks that all workers apply the same updates, and that these match the coordinator's log.
"""

import itertools
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo
from paceline.protocol.backends.allreduce import AllReduceBackend
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.dispatch.batch_dispatcher import count
from tests.support.protocol_world import SPEC

Term = tuple[int, int, float]
"""What a worker has contributed: rank, step, weight."""


@dataclass
class Sum:
    """A worker's current all-reduce. `fill` means that it contributes zeros; `place` is (generation, index)."""

    step: int
    fill: bool
    weight: float = 0.0
    place: tuple[int, int] = (-1, -1)
    result: tuple[Term, ...] | None = None


@dataclass(eq=False)
class Worker:
    """A mock worker. `doing` is its script's state; `made` lists its updates, and is None until it has the weights."""

    rank: int
    incarnation: int
    epochs: int
    inbox: deque[m.Message] = field(default_factory=deque)
    outbox: deque[m.Message] = field(default_factory=deque)
    doing: str = "joining"
    made: list[tuple[Term, ...]] | None = None
    group: m.Group | None = None
    sums: int = 0
    sum: Sum | None = None
    grants: list[m.Batch] = field(default_factory=list)
    step: int = 0
    epoch: int = 0
    answers: deque[m.Message] = field(default_factory=deque)


class World:
    """The coordinator and its workers. `choose(n)` drives the schedule by picking a number below n."""

    def __init__(self, workers: int, examples: int, epochs: int, on_failure: str, choose: Callable[[int], int]) -> None:
        self.choose = choose
        self.epochs = epochs
        self.examples = examples
        state = RunState(workers, 1, BSP(), "fixed", 10.0, 60.0, on_failure, 4, complete="summed")
        self.coordinator = Coordinator(state)
        self.workers: dict[int, Worker] = {}
        self.entered: dict[tuple[int, int], dict[int, Sum]] = {}
        self.values: dict[int, list[tuple[Term, ...]]] = {}
        self.updates: list[tuple[Term, ...]] = []
        self.used: Counter[tuple[int, int]] = Counter()
        self.epochs_ended: list[dict[str, Any]] = []
        self.lost = 0
        self.saved: Worker | None = None
        self.end: EndRun | None = None
        self._decide(self.coordinator.connect(("server", 0), 0, 0.0))
        for rank in range(workers):
            self.join(rank)

    # What may happen --------------------------------------------------------------------------------------------------

    def moves(self) -> list[Callable[[], None]]:
        """Return every possible next event, except for failures and joins."""
        found: list[Callable[[], None]] = []
        for worker in self.workers.values():
            if worker.outbox:
                found.append(lambda w=worker: self._hear(w, w.outbox.popleft()))  # type: ignore[misc]
            if worker.inbox and (worker.made is not None or worker.doing == "joining"):
                found.append(lambda w=worker: self._take(w, w.inbox.popleft()))  # type: ignore[misc]
            elif any(isinstance(message, m.Group) for message in worker.inbox):
                found.append(lambda w=worker: self._look_up(w))  # type: ignore[misc]
            if worker.doing == "computing" and worker.sum is None and worker.made is not None:
                found.append(lambda w=worker: self._step(w))  # type: ignore[misc]
            if self._has_sum(worker):
                found.append(lambda w=worker: self._announce(w))  # type: ignore[misc]
            if worker.made is None and worker.group is not None and worker.group.generation in self.values:
                found.append(lambda w=worker: self._copy(w))  # type: ignore[misc]
        return found

    def join(self, rank: int) -> None:
        """Start a new worker, or restart a failed one."""
        newest = self.coordinator.run.membership.incarnations.get(("worker", rank), -1)
        worker = self.workers[rank] = Worker(rank, newest + 1, self.epochs)
        self._decide(self.coordinator.connect(("worker", rank), worker.incarnation, 0.0))
        worker.outbox.append(m.Register(SPEC, m.DataSpec(self.examples, 1 + rank % 2), f"{rank}", "host"))

    def kill(self, rank: int) -> None:
        """Kill a worker. Its last messages may be lost, and always are if they include `Finished`."""
        worker = self.workers.pop(rank)
        while any(isinstance(message, m.Finished) for message in worker.outbox):
            worker.outbox.pop()
        for _ in range(self.choose(len(worker.outbox) + 1)):
            worker.outbox.pop()
        while worker.outbox and self.end is None:
            self._hear(worker, worker.outbox.popleft())
        self.lost += 1
        self._decide(self.coordinator.disconnect(("worker", rank), worker.incarnation, "its link closed", 0.0))

    def mortal(self) -> list[int]:
        """Return the workers that can die without losing the only copy of the model."""
        if self.coordinator.run.phase != "running" or self.coordinator.run.training is None:
            return []
        meeting = self.coordinator.run.training.backend
        assert isinstance(meeting, AllReduceBackend)
        holding = meeting.peers.synced
        return [rank for rank, worker in self.workers.items() if worker.doing != "gone" and holding - {rank}]

    # A worker ---------------------------------------------------------------------------------------------------------

    def _take(self, worker: Worker, message: m.Message) -> None:
        match message:
            case m.Release(-1, _):
                assert message.group is not None
                worker.doing = "joined"
                self._regroup(worker, message.group)
                if worker.made is not None:
                    self._draw(worker)
            case m.Release():
                self._go(worker, message)
            case m.Group():
                self._regroup(worker, message)
            case m.ContributeZeros(step):
                assert worker.doing in ("standing", "finished"), "who is told to fill in has nothing else to do"
                assert worker.sum is None
                self._enter(worker, Sum(step, fill=True))
            case m.Goodbye(save):
                assert worker.doing == "finished"
                assert worker.sum is None
                worker.doing = "gone"
                if save:
                    self.saved = worker
                    worker.outbox.append(m.WeightsSaved())
            case _:
                worker.answers.append(message)
                self._answer(worker)

    def _answer(self, worker: Worker) -> None:
        """Deliver a reply to the script, once no collective is running."""
        if worker.sum is not None or not worker.answers:
            return
        match worker.answers.popleft():
            case m.Batch() as granted:
                worker.grants = [granted]
                worker.doing = "computing"
            case m.NoBatch():
                worker.doing = "standing"
                worker.outbox.append(m.RequestBatch(worker.epoch, wait=True))
            case m.EpochOver(epoch) if epoch == worker.epoch:
                worker.epoch += 1
                self._draw(worker)

    def _draw(self, worker: Worker) -> None:
        if worker.epoch == worker.epochs:
            worker.doing = "finished"
            worker.outbox.append(m.Finished())
        else:
            worker.doing = "drawing"
            worker.outbox.append(m.RequestBatch(worker.epoch, wait=False))

    def _step(self, worker: Worker) -> None:
        """Backward has come to its first gradient. One in eight is not finite."""
        weight = float(sum(count(g.ranges) for g in worker.grants)) if self.choose(8) else 0.0
        self._enter(worker, Sum(worker.step, False, weight))

    def _enter(self, worker: Worker, new: Sum) -> None:
        assert worker.group is not None
        new.place = (worker.group.generation, worker.sums)
        worker.sums += 1
        worker.sum = new
        self.entered.setdefault(new.place, {})[worker.rank] = new
        if not new.fill:
            worker.outbox.append(m.AllReduceStarted(new.step, generation=worker.group.generation))

    def _has_sum(self, worker: Worker) -> bool:
        """Whether all members have come to the sum that this one is at."""
        if worker.sum is None or worker.sum.result is not None or worker.group is None:
            return False
        return self.entered[worker.sum.place].keys() == {member.rank for member in worker.group.members}

    def _announce(self, worker: Worker) -> None:
        at = worker.sum
        assert at is not None
        assert worker.made is not None
        entered = sorted(self.entered[at.place].items())
        at.result = tuple((rank, each.step, each.weight) for rank, each in entered if each.weight)
        grants = () if at.fill else tuple(g.grant for g in worker.grants)
        generation, version = at.place[0], len(worker.made)
        said = m.Announce(at.step, version, at.weight, grants, (), pushed=at.weight > 0, generation=generation)
        worker.outbox.append(said)
        if self.choose(4) == 0:
            worker.outbox.append(said)

    def _go(self, worker: Worker, go: m.Release) -> None:
        """Make the update that all have the sum of."""
        at = worker.sum
        assert at is not None
        assert at.step == go.step
        assert at.result is not None, "who has no sum is not told to make the update"
        assert worker.made is not None
        assert go.version == len(worker.made) + bool(at.result), "an update a sum, unless it has no weight"
        if at.result:
            worker.made.append(at.result)
        assert worker.made == self.updates[: len(worker.made)], "all make the same updates"
        worker.sum = None
        if go.group is not None:
            self._regroup(worker, go.group)
        if at.fill:
            self._answer(worker)
        else:
            worker.grants, worker.step = [], worker.step + 1
            self._draw(worker)

    def _regroup(self, worker: Worker, group: m.Group) -> None:
        """Switch to a new group and retry the current step."""
        assert worker.group is None or group.generation > worker.group.generation
        worker.group, worker.sums = group, 0
        if worker.rank == group.source:
            worker.made = worker.made if worker.made is not None else []
            self.values[group.generation] = list(worker.made)
        elif worker.rank in group.new:
            worker.made = None
        assert worker.made is not None or worker.rank in group.new, "who has no values gets some"
        void, worker.sum = worker.sum, None
        if void is not None and not void.fill and worker.made is not None:
            self._enter(worker, Sum(void.step, False, void.weight))
        elif void is not None:
            self._answer(worker)

    def _look_up(self, worker: Worker) -> None:
        """While it waits for the values, a worker looks for nothing but another group."""
        found = next(message for message in worker.inbox if isinstance(message, m.Group))
        before = list(itertools.takewhile(lambda message: message is not found, worker.inbox))
        for _ in [*before, found]:
            worker.inbox.popleft()
        worker.inbox.extendleft(message for message in reversed(before) if not isinstance(message, m.ContributeZeros))
        self._regroup(worker, found)

    def _copy(self, worker: Worker) -> None:
        """Take over the source's values."""
        assert worker.group is not None
        worker.made = list(self.values[worker.group.generation])
        worker.outbox.append(m.WeightsDigest("", worker.group.generation))
        if worker.doing == "joined":
            self._draw(worker)

    # The coordinator --------------------------------------------------------------------------------------------------

    def _hear(self, worker: Worker, message: m.Message) -> None:
        self._decide(self.coordinator.receive(("worker", worker.rank), worker.incarnation, message, 0.0))

    def _decide(self, outs: list[Action]) -> None:
        for out in outs:
            match out:
                case SendTo(("worker", rank), message):
                    if rank in self.workers:
                        self.workers[rank].inbox.append(message)
                case SendTo(_, message):
                    assert isinstance(message, m.Shutdown | m.Abort), "there are no shards"
                case LogEvent("update", fields):
                    self.updates.append(tuple((rank, step, weight) for rank, step, weight, _ in fields["parts"]))
                case LogEvent("epoch", fields):
                    self.epochs_ended.append(fields)
                case EndRun():
                    self.end = out
