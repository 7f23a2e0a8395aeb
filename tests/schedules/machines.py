"""The machines of a served run, each with its own process and disk, and the user who starts them.

The links between machines are not simulated. News reaches a member after a delay, and a step needs all members.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from paceline.errors import Interrupted, NoPlace, PacelineError, ServerLost, Suspended, WayTooLarge, by_name
from paceline.protocol import messages as m
from paceline.protocol.hub.hub import RESTART
from paceline.protocol.lifecycle.state_machine import LEAVE_DELAY_S, Event
from paceline.protocol.manifest import stage_file
from tests.schedules.folder import ModelSlice
from tests.schedules.leader import Leader
from tests.schedules.machine_links import Piece, Stream, Upload
from tests.schedules.processes import KILLED, Link, Process

if TYPE_CHECKING:
    from tests.schedules.world import World

REDIAL_S = 5.0
SCRIPT_START_S = 20.0


class RestartRequired(PacelineError):
    """Server 0 has told a machine to run its script again."""


@dataclass(eq=False)
class Host:
    """A computer, whose `disk` has stage files by checkpoint and name.

    Attributes:
        machine: The current run of its script.
        is_away: Whether its user starts it only if the run cannot go on otherwise.
        keeps_crashing: Whether it crashes in every group, for as long as the others could finish without it.
    """

    name: str
    disk: dict[tuple[int, str], ModelSlice] = field(default_factory=dict)
    machine: Machine | None = None
    is_away: bool = False
    keeps_crashing: bool = False
    was_hit: bool = False
    has_lost_disk: bool = False

    def __repr__(self) -> str:
        return self.name

    @property
    def is_alive(self) -> bool:
        return self.machine is not None and self.machine.is_alive


class Machine(Process):
    """One run of a joined script. When the run restarts, the same `pid` begins another.

    Attributes:
        is_stalled: Whether its uploads hang, while its link stays alive.
        was_hit: Whether a fault has struck it.
    """

    def __init__(self, fleet: Fleet, host: Host, pid: int) -> None:
        super().__init__(fleet.world.clock, f"{host.name}.{next(fleet.numbers)}")
        self.world, self.job, self.host, self.stream = fleet.world, fleet.world.scenario.job, host, Stream()
        self.is_spare = self.is_stalled = self.was_hit = self.is_preempted = False
        self.roster: m.Roster | None = None
        self.worker: Leader | None = None
        self._fleet, self._pid = fleet, pid
        self._group: list[Machine] = []
        self._stages = tuple((*key, hash(stage)) for key, stage in host.disk.items())
        self._requested = -1
        host.machine = self
        self.after(self.clock.up_to(SCRIPT_START_S), self._dial, self.clock.now_s + SCRIPT_START_S)

    @property
    def is_reachable(self) -> bool:
        """Whether the other members can exchange tensors with it."""
        is_online = self.stream.link is not None and not self.stream.link.is_closed
        return self.is_alive and not self.is_frozen and (is_online or self.world.scenario.has_direct_links)

    # The link to server 0 ---------------------------------------------------------------------------------------------

    def _dial(self, since_s: float) -> None:
        primary = self.world.launcher.primary
        if primary.is_alive:
            link, group = self.connect(primary), self.roster.group if self.roster else ""
            hello = m.MachineHello(self.name, self.host.name, "", self._stages, group, pid=self._pid)
            link.send(replace(hello, name=self.host.name, is_spare=self.is_spare))
            self.stream.attach(link)
        elif self.clock.now_s - since_s > self.job.reconnect_s:
            self.leave(ServerLost("it could not reconnect"), may_restart=False)
        else:
            self.after(REDIAL_S, self._dial, since_s)

    def on_closed(self, link: Link) -> None:
        if link is self.stream.link:
            self.stream.link = None
            self.after(self.clock.up_to(REDIAL_S), self._dial, self.clock.now_s)

    def drop_link(self, outage_s: float) -> None:
        link, self.stream.link = self.stream.link, None
        if link is not None:
            link.drop()
            self.after(outage_s, self._dial, self.clock.now_s)

    def receive(self, link: Link, message: Any) -> None:
        match message:
            case m.Roster() if self.roster is None:
                self._on_roster(message, link.other.owner)
            case m.Abort(error, what, fix):
                self.leave((RestartRequired if error == RESTART else by_name(error))(what, fix))
            case m.Shutdown():
                if self.worker is None or not self.worker.is_alive:
                    self.leave(None)
            case Piece(_, topic, content) if self.stream.accepts(message):
                if topic == m.FILES:
                    self._on_request(content)
                else:
                    self.worker.server_links[0].deliver(content)

    def _on_roster(self, roster: m.Roster, primary: Any) -> None:
        self.roster, seat = roster, primary.seat_of(self)
        if seat is None or primary is not self.world.launcher.primary:
            return  # The group has ended meanwhile, which this machine is about to hear.
        self._group = [each.machine for each in seat.group]
        if self.host.keeps_crashing:
            self._fleet.crash_later(self)
        if seat.has_tunnel:
            self.world.invariants.check_stages(primary.resumed, self._group)
            try:
                self.worker = Leader(self._group, seat, *primary.coordinator.assign_slot())
            except NoPlace as error:
                self._tell_group(error)
            else:
                self.world.add_joined(self.worker)

    # Stage files ------------------------------------------------------------------------------------------------------

    def _on_request(self, request: m.CopyStage) -> None:
        disk, own, keep = self.host.disk, stage_file(self.roster.rank), request.keep
        for number, file in list(disk):
            if file == own and number not in keep and number < max(keep, default=0):
                del disk[number, file]
        if 0 <= request.number != self._requested and not self.is_stalled:
            self._upload(request.number, own)
        self._requested = request.number

    def _upload(self, number: int, file: str) -> None:
        upload = Upload(number, self.roster.rank, self.host.disk.get((number, file)))
        self.after(self.clock.up_to(self.world.folder.write_s), self.stream.post, m.FILES, upload)

    # Signals and exits ------------------------------------------------------------------------------------------------

    def signal(self, event: Event) -> None:
        """Pass Ctrl-C or SIGTERM on to the leader. A machine without a worker has no handler."""
        worker = self._group[0].worker if self._group else None
        if worker is None:
            self.exit(Interrupted.exit_code)
        elif event is Event.CTRL_C:
            worker.call(worker.signal, event if worker is self.worker else Event.PEER_CTRL_C)
        elif not any(self.job.saves):
            self.exit(Interrupted.exit_code)
        else:
            self.is_preempted = True
            if worker.signalled_machine < 0:
                worker.signalled_machine = self.roster.rank
            if worker is self.worker:
                worker.signal(event)
            else:
                worker.after(LEAVE_DELAY_S, worker.signal, Event.PEER_SIGTERM)

    def freeze(self, seconds: float) -> None:
        super().freeze(seconds)
        if self.worker is not None:
            self.worker.freeze(seconds)

    def on_worker_ended(self) -> None:
        if self.worker.has_ended_itself:
            self._tell_group(self.worker.error)
        else:
            self.exit(self.worker.code)

    def _tell_group(self, error: PacelineError | None) -> None:
        for machine in self._group:
            machine.after(self.clock.up_to(1.0), machine.leave, error)

    def leave(self, error: PacelineError | None, may_restart: bool = True) -> None:
        """Announce the exit, and run the script again if the error calls for that."""
        if self.stream.link is not None:
            self.stream.link.send(m.Shutdown())
        self.exit(0 if error is None else error.exit_code)
        is_peer_preempted = isinstance(error, Suspended | Interrupted) and any(
            each.is_preempted for each in self._group
        )
        is_restart = isinstance(error, ServerLost) and self.job.restarts_servers
        is_restart |= isinstance(error, RestartRequired | WayTooLarge) or is_peer_preempted
        if is_restart and may_restart and not self.is_preempted:
            Machine(self._fleet, self.host, self._pid)

    def exit(self, code: int) -> None:
        if self.is_alive:
            super().exit(code)
            if self.worker is not None:
                self.worker.exit(code)


class Fleet:
    """The hosts of a run. With a range of machines, there may be more or fewer than it has places."""

    def __init__(self, world: World) -> None:
        self.world, self.numbers = world, itertools.count(1)
        scenario, job = world.scenario, world.scenario.job
        self.needed = max(scenario.needed_machines, job.fewest_machines or job.machines)
        self.hosts = [Host(f"host{index}") for index in range(job.machines + job.has_elastic_machines)]
        for host in self.hosts[scenario.first_machines or job.machines :]:
            host.is_away = True
        self._short_since_s: float | None = None

    @property
    def machines(self) -> list[Machine]:
        return [host.machine for host in self.hosts if host.is_alive]

    def start(self, host: Host) -> None:
        host.is_away = False
        if not host.is_alive:
            Machine(self, host, next(self.numbers))

    def start_missing(self) -> None:
        """Start the hosts that are not away. If they are too few, fetch another after a while."""
        for host in self.hosts:
            if not host.is_away:
                self.start(host)
        now_s = self.world.clock.now_s
        if len(self.machines) >= self.needed:
            self._short_since_s = None
        elif self._short_since_s is None:
            self._short_since_s = now_s
        elif now_s - self._short_since_s > self.world.scenario.absence_s:
            self.start_another()

    def start_another(self) -> None:
        if away := [host for host in self.hosts if host.is_away]:
            self.start(self.world.rng.choice(away))

    def crash_later(self, machine: Machine) -> None:
        def crash() -> None:
            healthy = [each for each in self.machines if not each.host.keeps_crashing]
            if len(healthy) >= self.needed:
                self.world.hit("keep crashing", machine, lambda _: machine.exit(KILLED))

        machine.after(self.world.clock.up_to(30.0), crash)

    def end(self) -> None:
        for machine in self.machines:
            machine.exit(KILLED)
