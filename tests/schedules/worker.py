"""A worker's process: its links, its background threads, and its answers to signals and to its launcher."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from paceline.errors import Interrupted, PacelineError, ServerLost, WorkerLost, by_name
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Action, Event, Lifecycle, Role, Situation
from paceline.protocol.lifecycle.supervision import Order, Report
from paceline.protocol.manifest import Manifest
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.protocol.worker.captures import CaptureSlot
from paceline.simulate import worker as simulated
from paceline.simulate.allreduce_time import CollectiveQueue
from tests.schedules.folder import WorkerState
from tests.schedules.processes import Link, RunProcess
from tests.schedules.script import AllReduceScript, Busy, Script

if TYPE_CHECKING:
    from tests.schedules.world import World

LAST_EVENTS_S = 2.0
"""How long a worker may take to complete its log after it has left the run."""


class Worker(RunProcess):
    """Runs a `Script`, which reads its messages only while it is not busy.

    Attributes:
        hangs: Whether the user's code will never return, unless it is interrupted.
        raises: What the user's code raises next.
        writes: The number of checkpoints that it is writing.
    """

    reconnect_s = 0.0
    leaves_early = False

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world.clock, name)
        self.world, self.job, self._servers = world, world.scenario.job, world.launcher.servers
        self.primary = self._servers[0]
        self.captures: CaptureSlot[Any] = CaptureSlot()
        self.script: Script | None = None
        self.hangs = self.has_left = self.has_checkpoint = False
        self.raises: BaseException | None = None
        self.writes = 0
        self.can_capture = True
        self.server_links: list[Link] = []
        self._ending: PacelineError | None = None
        self._inbox: deque[m.Message | PacelineError] = deque()
        self._must_interrupt = False
        self._greetings = 0

    @property
    def is_connected(self) -> bool:
        return self._ending is None and self._greetings == len(self._servers)

    @property
    def is_working(self) -> bool:
        """Whether it uses the CPU."""
        return not (self.is_frozen or self.hangs) and (self.script is None or self.script.is_computing)

    def send(self, message: m.Message) -> None:
        self.server_links[0].send(message)

    def on_script_ended(self) -> None:
        self.report(Report.SCRIPT_ENDED)

    def _script_class(self) -> type[Script]:
        return AllReduceScript if self.job.via == "allreduce" else Script

    def _begin(self, rank: int, incarnation: int, resumed: Manifest | None) -> None:
        states = self.world.folder.contents(resumed, WorkerState) if resumed is not None else []
        own = [state for state in states if state.author[0].rank == rank]
        self.script = self._script_class()(self, rank, incarnation, next(iter(own or states), None))
        self.has_checkpoint = resumed is not None
        self._dial()

    def _dial(self) -> None:
        self.server_links, self._greetings = [self.connect(server) for server in self._servers], 0
        self._execute(self.script.prepare())

    # The event loop's thread ------------------------------------------------------------------------------------------

    def receive(self, link: Link, message: Any) -> None:
        match message:
            case _ if link not in self.server_links:
                pass
            case m.CheckpointDue():
                self.captures.on_due(message)
            case m.SaveCheckpoint(number):
                if (capture := self.captures.take()) is not None:
                    self.writes += 1
                    self.world.folder.write(self, number, capture[0], functools.partial(self._on_written, capture[1]))
            case m.Abort(error, what, fix):
                self._fail(by_name(error)(what, fix))
            case m.Shutdown():
                link.close()
            case _:
                if isinstance(message, m.Hello):
                    self._greetings += 1
                    if self.is_connected:
                        self.report(Report.CONNECTED)
                self._inbox.append(message)
                self._read()

    def on_closed(self, link: Link) -> None:
        if link in self.server_links:
            self._fail(ServerLost(f"{link.other.owner} was lost"))

    def _fail(self, error: PacelineError) -> None:
        self._ending = self._ending or error
        self._inbox.append(error)
        self._read()

    def _on_written(self, stages: tuple[m.CheckpointFile, ...], saved: m.CheckpointSaved) -> None:
        self.writes -= 1
        self.send(m.CheckpointSaved(saved.number, saved.parts + stages, saved.problem))

    def _interrupt(self) -> None:
        self._must_interrupt = True
        self._read()

    # The main thread --------------------------------------------------------------------------------------------------

    def _read(self) -> None:
        while (script := self.script) is not None and not self.has_left:
            if self._must_interrupt and not script.has_ended and script.is_interruptible:
                self._must_interrupt = self.hangs = False
                self._continue(script.throw, KeyboardInterrupt())
            elif script.is_computing or not self._inbox:
                return
            elif isinstance(message := self._inbox.popleft(), PacelineError):
                self._leave(message)
            else:
                self._continue(script.receive, message)

    def _continue(self, resume: Callable[..., list[simulated.Action]], *args: Any) -> None:
        self._execute(resume(*args))
        if self.script.has_ended and self.script.blocked_on is None:
            self._leave(self.script.error)

    def _execute(self, actions: list[simulated.Action]) -> None:
        for action in actions:
            match action:
                case simulated.SendToServer(server, message):
                    self.server_links[server].send(message)
                case Busy():
                    self.after(self.clock.up_to(action.seconds), self._on_computed, action)
                case simulated.Collective(group):
                    self._enter_collective(group)
                case simulated.Rejoin():
                    self.script.reconnect()
                    self.captures.reset()
                    self._inbox = deque([self._ending] if self._ending else [])
                    self._rejoin()

    def _rejoin(self) -> None:
        self._dial()

    def _on_computed(self, busy: Busy) -> None:
        if self.script.blocked_on is not busy or (busy.is_users_code and self.hangs):
            return
        if busy.is_users_code and self.raises is not None:
            self._continue(self.script.throw, self.raises)
        else:
            self._continue(self.script.computed)
        self._read()

    def _enter_collective(self, group: m.Group) -> None:
        def done() -> None:
            if self.script.group is group and not self.has_left:
                self._continue(self.script.collective_done, group.generation)
                self._read()

        self.world.invariants.check_source(self, group)
        queue = CollectiveQueue([member.rank for member in group.members], lambda: self.clock.now_s, self.clock.at)
        queue = self.primary.collectives.setdefault(group.generation, queue)
        queue.begin(self.script.rank, self.clock.up_to(self.clock.latency_s), functools.partial(self.call, done))

    def _leave(self, error: PacelineError | None) -> None:
        if not self.has_left:
            self.has_left = True
            self.after(self.clock.up_to(LAST_EVENTS_S), self.end, error)


class LaunchedWorker(Worker):
    """A launcher's child. It is the `attempt`th process of its rank."""

    def __init__(self, world: World, rank: int, attempt: int, resumed: Manifest | None) -> None:
        super().__init__(world, f"worker {rank}.{attempt}")
        self.after(self.clock.up_to(2.0), self._begin, rank, attempt * INCARNATIONS_PER_PROCESS, resumed)

    def obey(self, order: Order) -> None:
        if self.is_connected:
            self.send(m.Suspend() if order is Order.SUSPEND else m.Interrupted())
        if order is Order.INTERRUPT:
            self._interrupt()


class JoinedWorker(Worker):
    """A `paceline join`. Where the real one would run its script again, this one exits, and the user joins again."""

    role = Role.JOINED
    signalled_machine = -1
    """The first of its machines that has received SIGTERM, if it has several."""

    def __init__(self, world: World, rank: int, incarnation: int) -> None:
        super().__init__(world, f"joined {rank}.{incarnation // INCARNATIONS_PER_PROCESS}")
        self.lifecycle = Lifecycle(self.role, any(self.job.saves))
        if self.job.when_lost != "stop" and not self.job.is_pooled:
            self.reconnect_s = self.job.reconnect_s
        self._is_ticking = False
        self._begin(rank, incarnation, self.primary.resumed if self.primary.run.phase == "gathering" else None)
        self.primary.admit(self.server_links[0].other, ("worker", rank), incarnation)

    @property
    def leaves_early(self) -> bool:
        return self.lifecycle.state == "stopping"

    def signal(self, event: Event) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self.every(0.5, lambda: self._handle(Event.TICK))
        self._handle(event)

    def _handle(self, event: Event) -> None:
        is_online = self.is_connected and m.LeaseExpired() not in self._inbox
        seen = Situation(
            is_training=is_online and self.script.is_prepared,
            has_session=not self.has_left,
            has_nothing_to_save=not (self.is_connected or self._ending or self.script.is_prepared),
            is_stranded=not (is_online or self.has_left),
        )
        for action in self.lifecycle.handle(event, seen, self.clock.now_s):
            match action:
                case Action.REQUEST_CHECKPOINT:
                    self.send(m.RequestCheckpoint())
                case Action.ASK_TO_LEAVE:
                    self.send(m.Suspend(alone=True, machine=self.signalled_machine))
                case Action.INTERRUPT_SCRIPT:
                    self._interrupt()
                case Action.EXIT | Action.EXIT_HUNG:
                    self.exit(self.lifecycle.exit_code)
                case _:
                    assert action is Action.PASS_ON_SIGTERM

    def receive(self, link: Link, message: Any) -> None:
        if isinstance(message, m.CheckpointDone):
            self.world.invariants.on_announced(message.outcome)
            self._handle(Event.CHECKPOINT_DONE)
        else:
            super().receive(link, message)

    def on_closed(self, link: Link) -> None:
        if self.reconnect_s and self.is_connected:
            self.receive(link, m.LeaseExpired())
        else:
            super().on_closed(link)

    def _rejoin(self) -> None:
        self._greetings = 0
        for link in self.server_links:
            link.close()
        self._handle(Event.CHECKPOINT_DONE)
        if self.lifecycle.is_preempted:
            self._leave(Interrupted("it was ended while it was reconnecting"))
        elif not self.primary.is_alive:
            self._leave(ServerLost("it could not reconnect"))
        elif self.primary.coordinator.rejoin_status(self.script.rank, self.script.incarnation) != "ok":
            self._leave(WorkerLost("the run no longer needs it"))
        else:
            self._dial()
