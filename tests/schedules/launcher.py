"""The process of `paceline train` or `paceline serve`, which drives `Supervision`."""

from __future__ import annotations

import functools
import math
from typing import TYPE_CHECKING

from paceline.errors import Interrupted, PacelineError, ServerLost, StopRequested, TooFewMachines, TrainError
from paceline.protocol.lifecycle import supervision as sv
from paceline.protocol.lifecycle.state_machine import Action, Event, Lifecycle, Role, Situation
from paceline.protocol.membership.elastic import Handover
from paceline.protocol.membership.leases import Member
from paceline.run.launcher.launcher import settings_of
from tests.schedules.hub import HubServer
from tests.schedules.processes import KILLED, Process, RunProcess
from tests.schedules.server import Primary, Server
from tests.schedules.worker import LaunchedWorker

if TYPE_CHECKING:
    from tests.schedules.world import World

TICK_S = 1.0
ORDER_S = 0.1
"""How long a child may take to read an order."""


class Launcher(Process):
    """Starts from the folder's newest checkpoint, if there is one."""

    def __init__(self, world: World) -> None:
        super().__init__(world.clock, "launcher")
        self.world, self.job = world, world.scenario.job
        self.supervision = sv.Supervision(settings_of(self.job), self._newest_number())
        self.children: dict[Member, RunProcess] = {}
        self.servers: list[Server] = []
        self.error: BaseException | None = None
        self.every(TICK_S, self._tick)

    def start(self) -> None:
        resumed = self.world.folder.reopen()
        weights = () if resumed is None else self.world.invariants.saved_weights[resumed.number]
        self.primary = (HubServer if self.job.is_pooled else Primary)(self.world, resumed, weights)
        self.servers = [self.primary, *(Server(self.world, i, self.primary) for i in range(1, self.job.shards))]
        for server in self.servers:
            self._adopt(("server", server.index), server)
        for rank in range(self.world.admission.launched):
            self._adopt(("worker", rank), LaunchedWorker(self.world, rank, 0, resumed))
        self.world.reach("start" if resumed is None else "resume")

    def signal(self, event: Event) -> None:
        self._execute(self.supervision.on_event(event, self.clock.now_s))

    def terminate_child(self, child: RunProcess) -> None:
        """Deliver someone else's SIGTERM to a child."""
        lifecycle = Lifecycle(Role.LAUNCHED, any(self.job.saves))
        if lifecycle.handle(Event.SIGTERM, Situation(), self.clock.now_s) == [Action.PASS_ON_SIGTERM]:
            child.report(sv.Report.PREEMPTED)
        else:
            child.exit(lifecycle.exit_code)

    def _adopt(self, member: Member, child: RunProcess, attempt: int = 0) -> None:
        self.children[member] = child
        child.report = functools.partial(self.after, 0.0, self._on_report, member)
        child.on_exit = functools.partial(self.after, 0.0, self._on_exit, member)
        self.supervision.on_started(member, attempt)

    def _on_report(self, member: Member, report: sv.Report) -> None:
        self._execute(self.supervision.on_report(member, report, self.clock.now_s))

    def _on_exit(self, member: Member, child: RunProcess) -> None:
        del self.children[member]
        self._execute(self.supervision.on_exit(member, child.code, not child.has_ended_itself, self.clock.now_s))
        if self.children:
            return
        error = self._root_cause()
        folder = self.world.folder
        is_forgotten = isinstance(error, TooFewMachines) and not folder.handover.must_grow
        if self.supervision.wants_restart(error) and not is_forgotten:
            if isinstance(error, TooFewMachines):
                folder.bring_back()
            if self.supervision.restart(self._newest_number(), error):
                self.world.invariants.check_restart(error)
                self.world.reach("restart")
                self.start()
                return
        if error is not None:
            folder.bring_back()
        folder.handover = Handover()
        self.error = self.supervision.outcome(error, has_checkpoint=folder.newest is not None)
        self.exit(0 if self.error is None else getattr(self.error, "exit_code", StopRequested.exit_code))

    def _newest_number(self) -> int:
        return -1 if (newest := self.world.folder.newest) is None else newest.number

    def _root_cause(self) -> PacelineError | None:
        if any(server.code == KILLED for server in self.servers):
            return ServerLost("a server was killed")
        return self.primary.error if self.primary.has_ended_itself else TrainError("server 0 was ended")

    def _tick(self) -> None:
        workers = [self.children[member] for member in self.supervision.workers]
        is_active = any(each.is_working for each in workers)
        self._execute(self.supervision.tick(self.clock.now_s, self.clock.now_s if is_active else -math.inf))

    def _execute(self, commands: list[sv.Command]) -> None:
        for command in commands:
            self.clock.trace(self, command)
            match command:
                case sv.Tell(members, order):
                    for child in map(self.children.get, members):
                        child.after(self.clock.up_to(ORDER_S), child.obey, order)
                case sv.Replace(rank, attempt):
                    self._adopt(("worker", rank), LaunchedWorker(self.world, rank, attempt, None), attempt)
                case sv.Kill(members):
                    for member in members:
                        self.children[member].exit(KILLED)
                case sv.EndAll():
                    for child in self.children.values():
                        child.exit(Interrupted.exit_code)
