"""Run the coordinator, shards and workers over FIFO links under an arbitrary schedule.

The test picks which link delivers next and which workers die, sleep or join. The world continually checks invariants.
"""

import random
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec

from paceline.errors import NoPlace
from paceline.model.layout import lay_out
from paceline.model.spec import ModelSpec, OptimizerSpec, TensorSpec
from paceline.policies import SSP, Policy, Quorum
from paceline.policies.core import (
    LEFT,
    NO_WEIGHT,
    Action,
    Arrived,
    Contribution,
    Defer,
    Discard,
    Event,
    Key,
    State,
    Update,
)
from paceline.protocol import messages as m
from paceline.protocol import shard as shards
from paceline.protocol.actions import Action as CoordinatorAction
from paceline.protocol.actions import EndRun, LogEvent, SendTo, SetTimer
from paceline.protocol.backends.servers import ServerBackend
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import CLOSED, Admission
from paceline.protocol.membership.leases import is_current
from paceline.protocol.worker.requests import Await, Coroutine, Send
from paceline.simulate import worker as virtual
from tests.support.policy_world import check_quorum, check_weights

OPTIMIZER = OptimizerSpec("torch.optim.sgd:SGD", ({},), elementwise=True)
SPEC = ModelSpec((TensorSpec("weight", (11,), "uint8", 0),), (), (OPTIMIZER,))
PIECE_BYTES = 4
PLACES = 5
"""So many workers at a time, where they join by themselves."""


@dataclass(frozen=True)
class Setting:
    """The parameters of a world.

    `batches` cycles through the workers' batch sizes. `own` is the number of private batches per worker, `guests` makes
    all workers external, and `grows` adds examples each epoch. The rest are probabilities: of a duplicate message, a
    non-finite gradient, clipping, a weight edit, breaking out of an epoch, peeking, skipping a batch, and stopping.
    """

    policy: Policy
    workers: int = 3
    servers: int = 2
    examples: int = 12
    batches: tuple[int, ...] = (2,)
    epochs: int = 2
    assignment: str = "dynamic"
    on_failure: str = "continue"
    accumulate: int = 1
    own: tuple[int, ...] = ()
    grows: int = 0
    twice: float = 0.0
    bad: float = 0.0
    clips: float = 0.0
    edits: float = 0.0
    breaks: float = 0.0
    looks: float = 0.0
    skips: float = 0.0
    stops: float = 0.0
    guests: bool = False
    seed: int = 0


class Closed(m.Message, frozen=True):
    """The end of a link."""


class Turned(m.Message, frozen=True):
    """A shard has taken in all that came at the same time."""


class ScriptError(Exception):
    """A bug in a worker's script."""


class Worker(virtual.SimWorker):
    """A worker that meets bad gradients, clips, breaks out of epochs, does not use what it drew, stops the run, and may
    bring its own data."""

    def __init__(self, world: World, rank: int, incarnation: int) -> None:
        setting = world.setting
        data = (
            m.DataSpec() if setting.own else m.DataSpec(setting.examples, setting.batches[rank % len(setting.batches)])
        )
        register = m.Register(SPEC, data)
        super().__init__(rank, incarnation, register, world.layout, setting.epochs, setting.accumulate)
        self.world = world
        self.error: BaseException | None = None

    def raises(self, error: BaseException) -> list[virtual.Action]:
        """An error comes up in the script, or Ctrl-C, as soon as it computes or waits for others."""
        self.error = error
        return self._raise()

    def receive(self, message: m.Message) -> list[virtual.Action]:
        return [*super().receive(message), *self._raise()]

    def _raise(self) -> list[virtual.Action]:
        is_in_script = self.is_computing or (isinstance(self.blocked_on, Await) and self.blocked_on.others)
        if self.error is None or not is_in_script or self in self.world.finished:
            return []
        error, self.error = self.error, None
        return self._advance(error)

    def _train(self) -> Coroutine[m.Finished | m.Failed]:
        setting = self.world.setting
        try:
            yield from self._prepare()
            for epoch in range(setting.epochs):
                if self.protocol.stopped:
                    break
                if setting.own:
                    for _ in range(setting.own[self.rank % len(setting.own)]):
                        if not self.protocol.stopped and not (epoch < setting.epochs - 1 and self._breaks()):
                            yield from self._step([])
                    yield from self.protocol.wait_for_batch(epoch)
                else:
                    yield from self._epoch(m.EpochOrder(epoch, self.world.examples(epoch), f"{epoch}"))
        except KeyboardInterrupt:
            return m.Finished(early=setting.guests)
        except ScriptError as error:
            return m.Failed("TrainError", str(error), "mend it")
        return m.Finished()

    def _breaks(self) -> bool:
        breaks = self.world.rng.random() < self.world.setting.breaks
        self.world.broke = self.world.broke or breaks
        return breaks

    def _epoch(self, order: m.EpochOrder) -> Coroutine[None]:
        setting, rng, place = self.world.setting, self.world.rng, self.protocol
        window: list[m.Batch] = []
        while not place.stopped:
            if window and rng.random() < setting.looks:
                yield Send(m.ReturnBatches(tuple(granted.grant for granted in window)))
                window = []
            if window and rng.random() < setting.skips:
                yield Send(m.ReturnBatches((window.pop().grant,), skip=True))
            if not window and order.epoch < setting.epochs - 1 and self._breaks():
                if rng.random() < 0.5:
                    yield Send(m.LeaveEpoch(order.epoch))
                return
            batch = (yield from place.next_batch(order)) if len(window) < setting.accumulate else None
            if batch is None and window:
                yield from self._step(window)
                window = []
            elif batch is None and (batch := (yield from place.wait_for_batch(order.epoch))) is None:
                return
            if batch is not None:
                window.append(batch)

    def _push(self, optimizer_index: int, window: list[m.Batch]) -> Coroutine[m.Announce]:
        setting, rng = self.world.setting, self.world.rng
        if rng.random() < setting.stops:
            yield Send(m.Stop())
        pushes = super()._push(optimizer_index, window)
        is_bad = rng.random() < setting.bad
        left = rng.randint(0, len(self._layout.chunks)) if is_bad else len(self._layout.chunks)
        while True:
            try:
                push = next(pushes)
            except StopIteration as end:
                said: m.Announce = end.value
                break
            if left:
                yield push
            left -= bool(left)
        if setting.own:
            said = msgspec.structs.replace(said, weight=float(1 + self.rank))
        if rng.random() < setting.clips:
            said = msgspec.structs.replace(said, max_norm=0.5)
        if rng.random() < setting.edits:
            said = msgspec.structs.replace(said, changed=True)
        return msgspec.structs.replace(said, pushed=not is_bad)


class Spy:
    """Wraps a policy to check each decision and record the outcome of each contribution."""

    def __init__(self, policy: Policy, clipped: bool) -> None:
        self.policy = policy
        self.needs_read = policy.needs_read
        self.in_step = policy.in_step
        self.is_even = policy.is_even
        self.arrived: dict[Key, Contribution] = {}
        self.clock_of: dict[Key, int] = {}
        self.update_of: dict[Key, int] = {}
        self.discards: dict[Key, str] = {}
        self.deferred: dict[Key, int] = {}
        self.sizes: list[int] = []

    def initial(self) -> State:
        return self.policy.initial()

    def step(self, state: State, event: Event) -> list[Action]:
        if isinstance(event, Arrived):
            contribution = event.contribution
            assert contribution.key not in self.arrived, "a retry does not count twice"
            self.arrived[contribution.key] = contribution
            self.clock_of[contribution.key] = state.clocks[contribution.worker]
            if isinstance(self.policy, SSP):
                self._check_read(self.policy.slack, contribution)
        actions = self.policy.step(state, event)
        for action in actions:
            if isinstance(action, Update):
                self._check_update(action, state, actions)
                for term in action.terms:
                    self._end(term.contribution)
                    self.update_of[term.contribution.key] = action.version
            elif isinstance(action, Discard):
                self._end(action.contribution)
                self.discards[action.contribution.key] = action.reason
            elif isinstance(action, Defer):
                self.deferred[action.contribution.key] = action.staleness
        if isinstance(self.policy, SSP) and state.active:
            floor = min(state.clocks[worker] for worker in state.active)
            ahead = [state.clocks[worker] - floor for worker in state.active - state.waiting.keys()]
            assert max(ahead, default=0) <= self.policy.slack, "who computes is within the slack"
        return actions

    def _check_read(self, slack: int, contribution: Contribution) -> None:
        clock = self.clock_of[contribution.key]
        for key, step in self.clock_of.items():
            if step <= clock - slack - 1 and key not in self.discards:
                assert self.update_of.get(key, contribution.version + 1) <= contribution.version, "read too old"

    def _check_update(self, update: Update, state: State, actions: list[Action]) -> None:
        late = {
            term.contribution.key: term.staleness for term in update.terms if term.contribution.key in self.deferred
        }
        assert late == {key: self.deferred[key] for key in late}, "the next update has them"
        workers = [term.contribution.worker for term in update.terms if term.contribution.key not in late]
        assert workers == sorted(set(workers)), "distinct workers, in order"
        check_weights(self.policy, update)
        if self.policy.kind in ("bsp", "quorum") or self.policy == SSP(0):
            stale = {term.contribution.key for term in update.terms if term.staleness}
            assert stale == late.keys(), "a late gradient is never applied"
        if isinstance(self.policy, Quorum):
            weightless = sum(isinstance(a, Discard) and a.reason == NO_WEIGHT for a in actions)
            check_quorum(self.policy, len(workers), state.active_count - weightless)

    def _end(self, contribution: Contribution) -> None:
        assert contribution.key in self.arrived
        assert contribution.key not in self.update_of, "none is applied twice"
        assert contribution.key not in self.discards


@dataclass
class Host:
    """A shard with its driver's state: stored payloads and executed commands."""

    shard: shards.ShardState
    payloads: dict[Key, set[int]] = field(default_factory=dict)
    orders: list[m.Message] = field(default_factory=list)
    reduced: int = 0


Link = tuple[Any, Any]


class World:
    """Processes and the links between them. A worker is itself an end of a link, so a new incarnation has new links."""

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.rng = random.Random(setting.seed)
        self.layout = lay_out(SPEC, setting.servers, PIECE_BYTES)
        self.spy = Spy(setting.policy, setting.clips > 0)
        state = RunState(
            setting.workers,
            setting.servers,
            self.spy,  # type: ignore[arg-type]
            setting.assignment,
            lease_s=10.0,
            start_s=10_000.0,  # however long all sleep
            on_failure=setting.on_failure,
            piece_bytes=PIECE_BYTES,
            admission=Admission(launched=0, slots=PLACES, wait_s=10_000.0) if setting.guests else CLOSED,
        )
        self.coordinator = Coordinator(state)
        self.links: dict[Link, deque[m.Message]] = {}
        self.echoes: dict[Link, m.Message] = {}
        self.hosts: dict[int, Host] = {}
        self.workers: dict[int, Worker] = {}
        self.greeted: dict[tuple[int, int], Worker] = {}
        self.computing: set[Worker] = set()
        self.finished: set[Worker] = set()
        self.dead: set[Worker] = set()
        self.asleep: set[Worker] = set()
        self.before: dict[Worker, Worker] = {}
        self.now_s = 0.0
        self.joined: set[Worker] = set()
        self.records: list[tuple[str, dict[str, Any]]] = []
        self.grants: dict[tuple[int, int], m.Batch] = {}
        self.grants_of: dict[Key, tuple[int, ...]] = {}
        self.used: dict[int, Counter[int]] = {}
        self.gave_back: list[m.Batch] = []
        self.edited: set[Key] = set()
        self.empty: set[Key] = set()
        self.broke = False
        self.told: dict[Worker, int] = {}
        self.end: EndRun | None = None
        for index in range(setting.servers):
            self._decide(self.coordinator.connect(("server", index), 0, self.now_s))
        for rank in range(setting.workers):
            self.join(rank)

    def examples(self, epoch: int) -> int:
        return self.setting.examples + epoch * self.setting.grows

    # What a player may do ---------------------------------------------------------------------------------------------

    def busy(self) -> list[Link]:
        """The links on which something is under way, and somebody hears it."""
        return [link for link, queue in self.links.items() if queue and link[1] not in self.asleep]

    def deliver(self, link: Link) -> None:
        source, target = link
        message = self.links[link].popleft()
        if isinstance(target, Worker):
            if target not in self.dead:
                self._do(target, target.receive(message))
                if isinstance(message, m.Hello) and source == 0 and target in self.before:
                    self._leave_links(self.before.pop(target))
        elif isinstance(source, Worker):
            self._take(target, source, message)
        elif isinstance(message, Turned):
            self._send(target, 0, shards.report(self.hosts[target].shard))
        elif isinstance(message, m.GraceExpired):
            self._decide(self.coordinator.receive(("server", 0), 0, message, self.now_s))
        elif target == 0 and isinstance(message, m.ShardReady | m.ShardInitialised | m.Staged | m.PartialNorm):
            self._decide(self.coordinator.receive(("server", source), 0, message, self.now_s))
        else:
            self._obey(target, message)

    def compute(self, worker: Worker) -> None:
        self.computing.discard(worker)
        self._do(worker, worker.computed())

    def mortal(self) -> list[Worker]:
        """Workers that may die without the run's end: they train, and others do, or may come back."""
        if self.setting.guests and self.end is None:
            through = {
                w
                for w in self.finished
                if self.coordinator.run.phase != "saving" or w.rank != self.coordinator.shutdown.saver
            }
            return [w for w in self.workers.values() if w not in self.dead | through | self.asleep]
        training = self.training()
        return training if len(training) > 1 or self.setting.on_failure == "restart" else []

    def training(self) -> list[Worker]:
        """Workers that train, and are awake."""
        if self.coordinator.run.phase != "running":
            return []
        return [w for w in self.workers.values() if w in self.joined - self.dead - self.finished - self.asleep]

    def kill(self, worker: Worker) -> None:
        """The worker dies; of what it has sent, some of the last on each link is lost."""
        for (source, _), queue in self.links.items():
            if source is worker:
                for _ in range(self.rng.randint(0, len(queue))):
                    queue.pop()
        self._leave_links(worker)

    def _come_back(self, worker: Worker) -> None:
        """The worker takes part again, and leaves its old links when it has been greeted over new ones."""
        self.dead.add(worker)
        self.computing.discard(worker)
        again = self.workers[worker.rank] = worker.next_incarnation()
        self.before[again] = worker
        if worker in self.finished:
            self.finished.add(again)
        self._do(again, again.prepare())

    def _leave_links(self, worker: Worker) -> None:
        self.dead.add(worker)
        self.computing.discard(worker)
        self.links.setdefault((worker, 0), deque()).append(Closed())

    def sleep(self, worker: Worker, quarters: int) -> None:
        """The worker is suspended for so many quarters of the lease, and longer, until it wakes up."""
        self.asleep.add(worker)
        for _ in range(quarters):
            self.now_s += self.coordinator.run.lease_s / 4
            for index in range(self.setting.servers):
                self._decide(self.coordinator.receive(("server", index), 0, m.Heartbeat(), self.now_s))
            for live in set(self.workers.values()) - self.asleep - self.dead:
                beat = self.coordinator.receive(("worker", live.rank), live.incarnation, m.Heartbeat(), self.now_s)
                self._decide(beat)
            self._decide(self.coordinator.tick(self.now_s))

    def wake(self, worker: Worker) -> None:
        self.asleep.discard(worker)

    def join(self, rank: int) -> None:
        """A worker comes: one more, or a lost one again."""
        old = self.workers.get(rank)
        assert old is None or old in (self.dead | self.finished if self.setting.guests else self.dead)
        incarnation = old.incarnation + 1 if old is not None else 0
        if self.setting.guests:
            assert (rank, incarnation) <= self.coordinator.assign_slot(rank)
            rank, incarnation = self.coordinator.assign_slot(rank)
        worker = self.workers[rank] = Worker(self, rank, incarnation)
        self._do(worker, worker.prepare())

    def absent(self) -> list[int]:
        """Ranks that may join."""
        if self.setting.guests:
            try:
                rank, _ = self.coordinator.assign_slot()
            except NoPlace:
                return []
            return [rank] if rank not in self.workers or self.workers[rank] in self.dead | self.finished else []
        if self.coordinator.run.phase != "running":
            return []
        gone = [rank for rank, worker in self.workers.items() if worker in self.dead]
        return [*gone, *([len(self.workers)] if len(self.workers) < 6 else [])]

    def say(self, worker: Worker, message: m.Message) -> None:
        self._send(worker, 0, message)

    def fail(self, worker: Worker) -> None:
        """The worker's script raises."""
        self._raise(worker, ScriptError("a bug"))

    def interrupt(self, worker: Worker) -> None:
        """The worker's script ends by Ctrl-C."""
        self._raise(worker, KeyboardInterrupt())

    def _raise(self, worker: Worker, error: BaseException) -> None:
        self.computing.discard(worker)
        self._do(worker, worker.raises(error))

    # The end ----------------------------------------------------------------------------------------------------------

    def finish(self, pick: random.Random) -> None:
        """Wake all, deliver and compute all there is: the run must end, and end well."""
        self.asleep.clear()
        for _ in range(20_000):
            if self.end is not None:
                return self.check_end()
            links, computing = self.busy(), sorted(self.computing, key=lambda w: w.rank)
            if links and (not computing or pick.random() < 0.8):
                self.deliver(pick.choice(links))
            elif computing:
                self.compute(pick.choice(computing))
            elif self.setting.guests and (ranks := self.absent()):
                self.join(ranks[0])
            elif self.setting.own and (awaited := self.coordinator.run.missing.reasons):
                self.join(min(awaited))
            elif self.setting.on_failure == "restart" and not self.coordinator.run.registered:
                self.join(next(rank for rank, worker in self.workers.items() if worker in self.dead))
            else:
                raise AssertionError(f"deadlock: {[(w.rank, w.blocked_on) for w in self.workers.values()]}")
        raise AssertionError(f"no end: {[(w.rank, w.blocked_on) for w in self.workers.values()]}")

    def check_end(self) -> None:
        assert self.end == EndRun(), self.end
        assert self.spy.arrived.keys() == self.spy.update_of.keys() | self.spy.discards.keys(), "none is lost"
        assert self.coordinator.run.training is not None
        meeting = self.coordinator.run.training.backend
        assert isinstance(meeting, ServerBackend)
        assert not meeting.staged_on
        assert not meeting.announced
        assert not meeting.commands.waiting
        self._check_edits()
        while links := [link for link in self.busy() if not isinstance(link[1], Worker)]:
            self.deliver(links[0])
        for host in self.hosts.values():
            assert host.orders == self.hosts[0].orders, "one order of events for all shards"
            assert not host.payloads, "nothing is kept that will not be used"
            assert not host.shard.staged
            assert not host.shard.complete
            assert not host.shard.unreported
        if self.setting.policy.kind == "bsp":
            assert len(set(self.told.values())) <= 1, "all stop at the same step"
        if not self.setting.own and not self.broke and not self.coordinator.run.training.updates.stopping:
            ended = [fields for kind, fields in self.records if kind == "epoch"]
            assert [fields["epoch"] for fields in ended] == list(range(self.setting.epochs))
        discards = [fields for kind, fields in self.records if kind == "discard"]
        assert Counter(f["reason"] for f in discards) == Counter(self.spy.discards.values()), "each is reported"

    # Inside -----------------------------------------------------------------------------------------------------------

    def _send(self, source: Any, target: Any, message: m.Message) -> None:
        queue = self.links.setdefault((source, target), deque())
        queue.append(message)
        if (source, target) in self.echoes and self.rng.random() < 0.5:
            queue.append(self.echoes.pop((source, target)))
        if (
            isinstance(message, m.Announce | m.Push | m.Staged | m.PartialNorm)
            and self.rng.random() < self.setting.twice
        ):
            self.echoes[source, target] = message

    def _do(self, worker: Worker, actions: list[virtual.Action]) -> None:
        for action in actions:
            match action:
                case virtual.SendToServer(server, message):
                    if isinstance(message, m.Announce):
                        key = (worker.rank, worker.incarnation, message.optimizer_index, message.step)
                        self.grants_of[key] = message.grants
                        if message.changed:
                            self.edited.add(key)
                        if not message.pushed:
                            self.empty.add(key)
                    self._send(worker, server, message)
                    if isinstance(message, m.Announce) and self.rng.random() < 0.1:
                        self._send(worker, server, m.AwaitingRelease(message.optimizer_index, message.version))
                case virtual.Compute() if worker.is_computing:  # and no error has come up at once
                    self.computing.add(worker)
                case virtual.Rejoin():
                    self._come_back(worker)
                case virtual.Done():
                    self.finished.add(worker)

    def _take(self, index: int, source: Worker, message: m.Message) -> None:
        rank, incarnation = source.rank, source.incarnation
        match message:
            case m.Push(_, chunk):
                self._act(index, shards.push(self.hosts[index].shard, rank, incarnation, message), chunk)
            case m.InitialChunk(chunk):
                self._act(index, shards.initialised(self.hosts[index].shard, chunk))
            case m.Hello():
                self.greeted[index, rank] = source
                if index == 0:
                    self._decide(self.coordinator.connect(("worker", rank), incarnation, self.now_s))
                self._send(index, source, m.Hello("server", index))
            case Closed():
                self._decide(self.coordinator.disconnect(("worker", rank), incarnation, "its link closed", self.now_s))
            case _:
                if isinstance(message, m.ReturnBatches) and message.skip and self.coordinator.run.training is not None:
                    out = self.coordinator.run.training.epochs.dispatcher.in_flight
                    held = [grant for grant in message.grants if grant in out and out[grant][0] == rank]
                    if is_current(self.coordinator.run.membership, ("worker", rank), incarnation):
                        self._count_grants([self.grants[rank, grant] for grant in held])
                self._decide(self.coordinator.receive(("worker", rank), incarnation, message, self.now_s))

    def _decide(self, outs: list[CoordinatorAction]) -> None:
        for out in outs:
            match out:
                case SendTo(("server", 0), message):
                    self._obey(0, message)
                case SendTo(("server", index), message):
                    self._send(0, index, message)
                case SendTo((_, rank), message):
                    worker = self.greeted[0, rank]
                    if isinstance(message, m.Batch):
                        self.grants[rank, message.grant] = message
                    if isinstance(message, m.Release) and message.step == -1:
                        self.joined.add(worker)
                    elif isinstance(message, m.Release) and message.stop:
                        self.told.setdefault(worker, message.version)
                    self._send(0, worker, message)
                case LogEvent(kind, fields):
                    self._record(kind, fields)
                case SetTimer(_, message):
                    self.links.setdefault(("the clock", 0), deque()).append(message)
                case EndRun():
                    self.end = out

    def _check_edits(self) -> None:
        """What a script changed before a contribution is settled with it, and one statement on all workers is made
        once."""
        spy = self.spy
        going_on = spy.update_of.keys() | spy.deferred.keys()
        settled = [key for key in self.edited if key in going_on or spy.discards.get(key, LEFT) != LEFT]
        adopted = [order for order in self.hosts[0].orders if isinstance(order, m.ResolveEdit)]
        assert Counter(order.worker for order in adopted) == Counter(key[0] for key in settled)
        if not self.dead and len(self.joined) == self.setting.workers:
            made, own = sum(order.use for order in adopted), Counter(key[0] for key in settled)
            if self.setting.epochs == 1:
                assert made == len({key[3] for key in settled})
            assert max(own.values(), default=0) <= made <= len(settled)  # epochs begin together after uneven ends

    def _record(self, kind: str, fields: dict[str, Any]) -> None:
        self.records.append((kind, fields))
        if kind == "update":
            keys = [key for key, version in self.spy.update_of.items() if version == fields["version"]]
            ranges = [r for key in keys for r in self._count(key)]
            assert sorted(ranges) == sorted(tuple(r) for r in fields["ranges"])
        elif kind == "discard" and fields["reason"] == NO_WEIGHT:
            (key,) = [
                k for k, reason in self.spy.discards.items()
                if reason == NO_WEIGHT and k[0] == fields["worker"] and k[3] == fields["step"] and k in self.grants_of
                and k[1] == self.coordinator.run.membership.incarnations["worker", k[0]]
            ]  # fmt: skip
            if key in self.empty:  # else its data are done again
                self._count(key)
        elif kind == "epoch" and not self.setting.own:
            counted = self.used.get(fields["epoch"], Counter())
            assert sum(counted.values()) == fields["used"] + fields["skipped"]
            assert max(counted.values(), default=1) == 1, "no example is used twice"
            if not self.broke:
                assert counted.keys() == set(range(self.examples(fields["epoch"]))), "every example is used"

    def _count(self, key: Key) -> Iterator[tuple[int, int]]:
        granted = [self.grants[key[0], grant] for grant in self.grants_of[key]]
        self._count_grants(granted)
        return iter([r for grant in granted for r in grant.ranges])

    def _count_grants(self, granted: list[m.Batch]) -> None:
        """These batches are in an update, or left out for good."""
        for grant in granted:
            self.used.setdefault(grant.epoch, Counter()).update(i for r in grant.ranges for i in range(*r))

    def _obey(self, index: int, message: m.Message) -> None:
        if isinstance(message, m.SetUpShard):
            mine = self.layout.of_shard(index)
            self.hosts[index] = Host(shards.create_shard(self.layout, index))
            self._send(index, 0, m.ShardReady())
            if not mine:
                self._send(index, 0, m.ShardInitialised())
        elif index in self.hosts and not isinstance(message, m.Shutdown):
            self.hosts[index].orders.append(message)
            self._act(index, shards.handle_command(self.hosts[index].shard, message))

    def _act(self, index: int, actions: list[shards.Action], chunk: int = -1) -> None:
        host = self.hosts[index]
        for action in actions:
            match action:
                case shards.Store(key):
                    assert chunk not in host.payloads.get(key, set()), "a repeat is not kept twice"
                    host.payloads.setdefault(key, set()).add(chunk)
                case shards.Discard(keys):
                    for key in keys:
                        host.payloads.pop(key, None)
                case shards.Reply(message):
                    self._send(index, 0, message)
                case shards.ReportStaged():
                    self.links.setdefault((index, index), deque()).append(Turned())
                case shards.Execute(order):
                    self._carry_out(index, host, order)

    def _carry_out(self, index: int, host: Host, order: m.Message) -> None:
        match order:
            case m.ComputeNorm(version, terms):
                assert host.reduced == host.shard.versions[0], "an update is made before the next is reduced"
                self._take_terms(host, terms)
                host.reduced = version
                self._send(index, 0, m.PartialNorm(version, float(version)))
            case m.Update(version, terms, _, _, grad_scale, to=to):
                if version != host.reduced:
                    self._take_terms(host, terms)
                    assert grad_scale == 1.0
                else:
                    assert grad_scale == 0.5 / ((self.setting.servers * version) ** 0.5 + 1e-6), "clipped by its norm"
                host.reduced = version
                self._send_values(index, to, version)
            case m.SendWeights(ranks, versions):
                assert versions == {0: host.shard.versions[0]}, "what is sent is of the version that it says"
                self._send_values(index, ranks, versions[0])
            case m.ForgetWorker(rank, incarnation, but):
                assert {key for key in host.payloads if key[:2] == (rank, incarnation)} <= set(but)

    def _take_terms(self, host: Host, terms: m.Terms) -> None:
        for key, _, _ in terms:
            assert host.payloads.pop(key, set()) == host.shard.chunk_optimizers.keys(), "a contribution is whole"

    def _send_values(self, index: int, ranks: tuple[int, ...], version: int) -> None:
        for rank in ranks:
            for chunk in self.layout.of_shard(index):
                self._send(index, self.greeted[index, rank], m.Weights(version, chunk.index))
