"""Server 0's side of `machines`: form workers from the machines that connect, and relay between them.

A machine whose link drops keeps its place for `reconnect_s`, and its group only pauses. The group ends when that time
is up, or when a new machine arrives to take the place. Its survivors then run their script again.
"""

from __future__ import annotations

import functools
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from paceline.artifacts.events.event_log import EventLog
from paceline.comm import transport
from paceline.comm.transport import Link
from paceline.comm.transport.tunnel import Tunnel
from paceline.errors import FrameError, PacelineError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import SEGMENT_BYTES, MachineStream
from paceline.runtime.server.connection_relay import End, RelayNotices
from paceline.runtime.server.coordinator_driver import CoordinatorDriver
from paceline.runtime.server.stage_copies import StageCopies

RESTART = "RestartRequired"
"""The error that makes a machine run its script again."""

LEADER_SPEED = 1.5
"""Only the leader can train without the others, so a machine that is this many times as fast leads from afar."""


@dataclass(eq=False)
class Machine:
    """A process that has greeted the hub. `link` is None while it is absent, which it has been `since_s`."""

    hello: m.MachineHello
    link: Link | None
    since_s: float
    group: list[Machine] = field(default_factory=list)
    roster: m.Roster | None = None
    stream: MachineStream = field(default_factory=lambda: MachineStream(m.SERVER, m.SERVER))
    tunnel: Tunnel | None = None
    unreachable: set[int] = field(default_factory=set)
    """The ranks to which it could not connect."""
    has_left: bool = False
    is_idle: bool = False
    """Whether its worker trains without it, or without the machine that it replaces. Only a restart needs it."""

    @property
    def rank(self) -> int:
        return self.group.index(self)

    def send(self, message: m.Message, payload: memoryview | bytes = b"") -> None:
        if self.link is not None:
            self.link.send(message, [payload])

    def post(self, topic: str, payload: bytes) -> None:
        """Send a message that survives a dropped link."""
        self.stream.push(topic, payload)
        self.flush()

    def flush(self) -> None:
        for segment, payload in self.stream.outgoing():
            self.send(segment, payload)


class MachineHub:
    """Runs on the server's event loop. `accept` treats a socket as a worker's new connection."""

    def __init__(
        self,
        job: Job,
        loop: transport.EventLoop,
        log: EventLog,
        coordinator: CoordinatorDriver,
        copies: StageCopies,
        accept: Callable[[socket.socket], object],
        notices: RelayNotices,
    ) -> None:
        self._job, self._loop, self._log, self._accept = job, loop, log, accept
        self._coordinator, self._copies, self._notices = coordinator, copies, notices
        self._machines: dict[str, Machine] = {}
        self._by_link: dict[Link, Machine] = {}
        self._farewell: m.Message | None = None
        """The answer to every machine once the run has ended."""
        self._ticked_s = time.monotonic()
        loop.call_every(job.lease_s / 4, self._tick)

    @property
    def has_links(self) -> bool:
        """Whether any machine is connected."""
        return bool(self._by_link)

    def allocate(self, nbytes: int) -> memoryview:
        """Return a buffer for a segment. Raises FrameError if it is too large."""
        if nbytes > SEGMENT_BYTES:
            raise FrameError(f"a segment has {nbytes} bytes, and at most {SEGMENT_BYTES} are allowed")
        return memoryview(bytearray(nbytes))

    def owns(self, link: Link) -> bool:
        return link in self._by_link

    def receive(self, link: Link, message: m.Message, payload: memoryview) -> None:
        """Handle a machine's message. Raises FrameError for one that it may not send."""
        machine = self._by_link.get(link)
        match message:
            case m.MachineHello() if machine is None:
                self._greet(link, message)
            case m.Segment(source, target) if machine is not None and machine.roster is not None:
                if source != machine.roster.rank or not m.SERVER <= target < len(machine.group):
                    raise FrameError(f"machine {machine.rank} sends a segment from {source} to {target}")
                if target == m.SERVER:
                    self._on_segment(machine, message, payload)
                else:
                    machine.group[target].send(message, payload)
            case m.Unreachable(rank) if machine is not None and 0 <= rank < len(machine.group):
                self._on_unreachable(machine, machine.group[rank])
            case m.Shutdown() if machine is not None:
                machine.has_left = True
            case m.Heartbeat() | m.Segment():  # A dismissed machine may have sent more before it heard of that.
                pass
            case _:
                raise FrameError(f"a machine has sent {type(message).__name__}")

    def on_closed(self, link: Link) -> None:
        if (machine := self._by_link.pop(link, None)) is None or machine.link is not link:
            return
        machine.link, machine.since_s = None, time.monotonic()
        if all(each.has_left for each in machine.group):
            for each in machine.group or [machine]:
                self._machines.pop(each.hello.machine, None)
        elif not machine.has_left and self._farewell is None and machine.hello.rank < 0:
            self._notice(f"machine {machine.rank} is disconnected; training pauses until it returns or another joins")
        self._admit()

    def on_worker_gone(self) -> None:
        """Start again if the run's only worker has left early, because no other process has its weights."""
        leaders = [each for each in self._machines.values() if each.tunnel is not None]
        if leaders and self._farewell is None:
            self._dissolve(leaders[0].group, "the worker has left")

    def stop(self, error: PacelineError | None) -> None:
        """Tell all machines that the run has ended."""
        self._farewell = m.Abort("NoPlace", "the run has ended", "see its outcome on the serving machine")
        if error is not None:
            self._farewell = m.Abort(type(error).__name__, error.what, error.fix)
        for machine in self._machines.values():
            machine.send(m.Shutdown() if error is None and (machine.group or machine.is_idle) else self._farewell)
        self._copies.stop(has_finished=error is None)

    def _notice(self, text: str) -> None:
        self._log.write("notice", text=text)

    # Forming groups ---------------------------------------------------------------------------------------------------

    def _greet(self, link: Link, hello: m.MachineHello) -> None:
        machine = self._machines.get(hello.machine)
        if machine is None and self._farewell is not None:
            link.send(self._farewell)
        elif machine is None and hello.group and hello.rank < 0:
            link.send(m.Abort(RESTART, "this machine's worker has ended while it was disconnected", ""))
        elif machine is None:
            self._machines[hello.machine] = self._by_link[link] = Machine(hello, link, time.monotonic())
            self._admit(is_new=True)
        else:
            old, machine.link, self._by_link[link] = machine.link, link, machine
            if old is not None:
                old.close()
            if machine.group:
                self._notice(f"machine {machine.rank} has reconnected")
            machine.stream.rewind()
            self._send_rosters(machine.group)
            machine.flush()

    def _admit(self, is_new: bool = False) -> None:
        """Form a group if enough machines wait, or else make room for them."""
        size, machines = self._job.machines, list(self._machines.values())
        waiting = [each for each in machines if not each.group]
        if self._farewell is not None or not waiting:
            return
        for key in {each.hello.group for each in waiting if each.hello.rank >= 0}:
            if len(launched := [each for each in waiting if each.hello.group == key]) == size:
                self._form(sorted(launched, key=lambda each: each.hello.rank))
        waiting = [each for each in waiting if each.hello.rank < 0]
        groups = [each.group for each in machines if each.group[:1] == [each]]
        absent = [each for group in groups for each in group if each.link is None and each.hello.rank < 0]
        lost, arrivals = ([each for each in found if not each.is_idle] for found in (absent, waiting))
        if len(waiting) >= size and len(groups) < self._job.max_workers:
            self._form_joined(waiting[:size])
        elif arrivals and lost:
            self._dissolve(lost[0].group, f"machine {lost[0].rank} was lost, and another has joined")
        elif arrivals and len(waiting) - len(arrivals) < len(absent):
            arrivals[0].is_idle = True
            arrivals[0].send(m.StandBy())
            self._notice("a machine has joined in place of an idle one")
        elif is_new and waiting and len(groups) < self._job.max_workers:
            self._notice(f"{len(waiting)} of {size} machines have joined")

    def _form_joined(self, machines: list[Machine]) -> None:
        """The machine on the server's host leads, or a much faster one. Stage files on their disks override that."""
        machines.sort(key=lambda each: each.hello.host != transport.host())
        fastest = max(machines, key=lambda each: each.hello.flops)
        if fastest.hello.flops > LEADER_SPEED * machines[0].hello.flops:
            machines.sort(key=lambda each: each is not fastest)
        if (order := self._copies.order([each.hello.stages for each in machines])) is None:
            what = "the newest checkpoint is partly on the disk of a machine that has not joined"
            self._copies.abandon_unless_held([each.hello.stages for each in machines])
            self._coordinator.abort("ServerLost", what, "join from that machine's earlier folder")
        else:
            self._form([machines[index] for index in order])

    def _form(self, group: list[Machine]) -> None:
        key = secrets.token_hex(8)
        hosts, addresses = tuple(each.hello.host for each in group), tuple(each.hello.address for each in group)
        for rank, machine in enumerate(group):
            machine.group, machine.stream, machine.is_idle = group, MachineStream(m.SERVER, rank), False
            neighbours = (each.roster for each in self._machines.values() if each.hello.host == machine.hello.host)
            taken = {roster.local_rank for roster in neighbours if roster is not None}
            machine.roster = m.Roster(key, rank, hosts, addresses, min(set(range(len(taken) + 1)) - taken))
        self._send_rosters(group)
        if self._job.backend.uses_tunnel and group[0].hello.rank < 0:
            self._notice(f"all {len(group)} machines have joined")
            group[0].tunnel = Tunnel(self._loop, functools.partial(group[0].post, m.TUNNEL))
            self._accept(group[0].tunnel.socket)
            self._copies.attach([functools.partial(each.post, m.FILES) for each in group])

    def _send_rosters(self, group: list[Machine]) -> None:
        for machine in group:
            assert machine.roster is not None
            machine.send(machine.roster)

    def _dissolve(self, group: list[Machine], why: str) -> None:
        """End a group. If it was the only worker and has trained, the whole run restarts from a checkpoint."""
        tunnel = group[0].tunnel
        if tunnel is not None and not self._coordinator.is_gathering:
            if not self._job.restarts_servers:
                fix = 'set save_every, as in "60s", and leave on_failure at "auto", so that the run can continue'
                self._coordinator.abort("WorkerLost", f"{why}, and no other process has its weights", fix)
                return
            if arrivals := [each.hello.stages for each in self._machines.values() if not each.group]:
                self._copies.abandon_unless_held(arrivals, [each.rank for each in group if each.link is not None])
            self._coordinator.abort("ServerLost", why, "see that machine's output")
            return
        for machine in group:
            machine.send(m.Abort(RESTART if machine.hello.rank < 0 else "WorkerLost", why, "see that machine's output"))
            machine.roster = machine.tunnel = None
            self._machines.pop(machine.hello.machine, None)
        if tunnel is not None:
            tunnel.deliver(b"")
        self._loop.call_soon(self._admit)

    # Established groups -----------------------------------------------------------------------------------------------

    def _on_unreachable(self, machine: Machine, other: Machine) -> None:
        machine.unreachable.add(other.rank)
        if machine.rank in other.unreachable:
            one, two = (End("machine", each.rank, each.hello.address, each.send) for each in (machine, other))
            self._notices.add(one, two)

    def _on_segment(self, machine: Machine, segment: m.Segment, payload: memoryview) -> None:
        match machine.stream.receive(segment, payload):
            case (m.TUNNEL, frame) if machine.tunnel is not None:
                machine.tunnel.deliver(frame)
                if not frame:
                    machine.stream.acknowledge()
            case (m.IDLE, ranks) if machine.rank == 0:
                for each in (each for each in machine.group[1:] if each.rank in ranks):
                    each.is_idle = each.has_left = True
                    if each.hello.rank < 0:
                        self._notice(f"machine {each.rank} is idle, because the run is faster without it")
            case (m.FILES, body):
                self._copies.receive(machine.rank, body, functools.partial(machine.post, m.FILES))
        machine.flush()

    def _tick(self) -> None:
        """Send heartbeats and check the machines'. After a suspend of this process, they get one more period."""
        job, now_s = self._job, time.monotonic()
        was_awake, self._ticked_s = now_s - self._ticked_s < job.lease_s / 2, now_s
        is_full = sum(bool(each.group) for each in self._machines.values()) >= job.max_workers * job.machines
        for machine in list(self._machines.values()):
            if self._farewell is not None or machine.hello.machine not in self._machines:
                continue
            machine.send(m.Heartbeat())
            if machine.roster is not None:
                machine.stream.acknowledge()
                machine.flush()
            if machine.link is None and now_s - machine.since_s > job.reconnect_s and not machine.has_left:
                self._dissolve(machine.group, f"machine {machine.rank} did not return within {job.reconnect_s:g} s")
            elif machine.link is not None and was_awake and now_s - machine.link.last_received > job.lease_s:
                machine.link.close()
            elif not (machine.group or machine.is_idle) and now_s - machine.since_s > 2 * job.lease_s and is_full:
                what = f"the run is full: it has all its {job.max_workers * job.machines} machines"
                machine.send(m.Abort("NoPlace", what, "to replace a machine, end its process first"))
