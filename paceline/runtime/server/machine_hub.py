"""Server 0's side of `machines`: form workers from the machines that connect, and relay between them.

`protocol/membership/machines.py` decides who forms a worker and when it ends. Its survivors then restart.
"""

from __future__ import annotations

import functools
import secrets
import socket
import time
from collections.abc import Callable

from paceline.artifacts.events.event_log import EventLog
from paceline.comm import transport
from paceline.comm.transport import Link
from paceline.comm.transport.tunnel import Tunnel
from paceline.errors import FrameError, PacelineError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import MachineStream
from paceline.protocol.manifest import stage_file
from paceline.protocol.membership.machines import Dissolve, Form, MachinePool, StandIn, in_device_order
from paceline.protocol.status import Status
from paceline.runtime.server.connection_relay import RelayNotices
from paceline.runtime.server.coordinator_driver import CoordinatorDriver
from paceline.runtime.server.machine_relay import Machine, send_rosters
from paceline.runtime.server.stage_copies import StageCopies

RESTART = "RestartRequired"
"""The error that makes a machine run its script again."""

SEE_OUTCOME = "see its outcome on the serving machine"

DECIDE_S = 1.0
"""The pool's timeouts must not wait for a long lease."""


class MachineHub:
    """Runs on the server's event loop. `accept` treats a socket as a worker's new connection.

    `traffic_bytes` is what the machines had sent to each other at the checkpoint that the run resumes.
    """

    def __init__(
        self,
        job: Job,
        loop: transport.EventLoop,
        log: EventLog,
        coordinator: CoordinatorDriver,
        copies: StageCopies,
        accept: Callable[[socket.socket], object],
        notices: RelayNotices,
        traffic_bytes: int,
    ) -> None:
        self._job, self._loop, self._log, self._accept = job, loop, log, accept
        self._coordinator, self._copies, self._notices = coordinator, copies, notices
        survives_loss = job.restarts_servers if job.backend.uses_tunnel else job.when_lost != "stop"
        self._pool = MachinePool[Machine](
            job.machines, job.max_workers, job.reconnect_s, transport.host(), survives_loss, job.when.kind == "bsp"
        )
        self._pool.needs_writer = bool(job.command)
        self._machines = self._pool.members
        self._traffic_bytes = traffic_bytes
        self._by_link: dict[Link, Machine] = {}
        self._farewell: m.Message | None = None
        """The answer to every machine once the run has ended."""
        self._ticked_s = time.monotonic()
        loop.call_every(job.lease_s / 4, self._tick)
        loop.call_every(DECIDE_S, self._decide)

    @property
    def has_links(self) -> bool:
        """Whether any machine is connected."""
        return bool(self._by_link)

    def status(self) -> Status | None:
        """Return what the machines wait for, if anything."""
        return self._pool.status()

    def statuses(self, run: Status) -> dict[Link, Status]:
        """Return what each joined machine should show while the run has this status."""
        present = [each for each in self._machines.values() if each.is_joined and self._farewell is None]
        return {each.link: self._pool.status_of(each, run) for each in present if each.link is not None}

    def owns(self, link: Link) -> bool:
        return link in self._by_link

    def receive(self, link: Link, message: m.Message, payload: memoryview) -> None:
        """Handle a machine's message. Raises FrameError for one that it may not send."""
        machine = self._by_link.get(link)
        match message:
            case m.MachineHello() if machine is None:
                self._greet(link, message)
            case m.Segment() if machine is not None and machine.roster is not None:
                if not machine.relay(message, payload):
                    self._on_segment(machine, message, payload)
            case m.Unreachable(rank) if machine is not None and 0 <= rank < len(machine.group):
                machine.report_unreachable(rank, self._notices)
            case m.MachineTraffic(nbytes) if machine is not None:
                self._traffic_bytes += nbytes
                self._log.write("machine_traffic", nbytes=self._traffic_bytes)
            case m.Shutdown() if machine is not None:
                machine.has_left = True
            case m.Heartbeat() | m.Segment():  # A dismissed machine may have sent more before it heard of that.
                pass
            case _:
                raise FrameError(f"a machine has sent {type(message).__name__}")

    def on_closed(self, link: Link) -> None:
        if (machine := self._by_link.pop(link, None)) is None or machine.link is not link:
            return
        machine.link = None
        if machine.has_left and machine.tunnel is not None:
            machine.tunnel.deliver(b"")  # `on_worker_gone` follows once the coordinator has read the rest.
        self._pool.disconnect(machine, time.monotonic(), self._holds_model(machine.group))
        self._decide()

    def on_worker_gone(self) -> None:
        """Start again if the run's only worker has left early, because no other process has its weights."""
        leaders = [each for each in self._machines.values() if each.tunnel is not None]
        if leaders and self._farewell is None:
            self._dissolve(leaders[0].group, "the machines have left")

    def stop(self, error: PacelineError | None) -> None:
        """Tell all machines that the run has ended. They keep their stage files unless its training is complete."""
        keeps_stages = error is not None or self._coordinator.is_cut_short
        self._farewell = m.Abort("NoPlace", "the run has ended", SEE_OUTCOME)
        if error is not None:
            self._farewell = m.Abort(type(error).__name__, error.what, error.fix)
        for machine in self._machines.values():
            if error is None and not machine.group and not machine.is_idle:
                machine.send(m.Abort("NoPlace", "the run has finished without needing this machine", SEE_OUTCOME))
                continue
            if error is None and machine.is_idle:
                machine.send(m.RunStatus("done", f"the run has ended; {SEE_OUTCOME}"))
            machine.send(m.Shutdown(keeps_stages) if error is None else self._farewell)
        self._copies.stop(keeps_stages)

    def _notice(self, text: str) -> None:
        self._log.write("notice", text=text)

    # Forming groups ---------------------------------------------------------------------------------------------------

    def _greet(self, link: Link, hello: m.MachineHello) -> None:
        machine = self._machines.get(hello.machine)
        if machine is None and self._farewell is not None:
            link.send(self._farewell)
        elif machine is None and hello.group and hello.rank < 0:
            link.send(m.Abort(RESTART, "this machine has lost its place while it was disconnected", ""))
        elif machine is None:
            self._by_link[link] = Machine(hello, time.monotonic(), link=link)
            self._pool.add(self._by_link[link])
            self._log.write("machine", host=hello.name, device=hello.device_name)
            self._log.flush()
            self._decide()
        else:
            self._by_link[link] = machine
            self._pool.reconnect(machine, time.monotonic())
            machine.reattach(link)
            if machine.group:
                self._notice(f"machine {machine.rank} has reconnected")

    def _decide(self) -> None:
        """Carry out the pool's decisions."""
        while not self._coordinator.has_ended and (decision := self._pool.decide(time.monotonic())):
            match decision:
                case Form(machines) if machines[0].is_joined:
                    self._form_joined(machines)
                case Form(machines):
                    self._form(machines)
                case Dissolve(group, why, successors):
                    for each in successors if self._pool.survives_loss else ():  # They are no longer spare.
                        each.send(m.RunStatus("restarting", why))
                    self._dissolve(group, why)
                case StandIn(machine):
                    machine.send(m.StandBy())
                    self._notice("a machine has joined in place of an idle one")

    def _form_joined(self, machines: list[Machine]) -> None:
        """Give each machine the rank whose stage file it has, if any."""
        holdings = [each.hello.stages for each in machines]
        if machines[0].hello.is_writer:  # It leads, whichever stage it had before, and reads the run's own folder.
            holdings = [(), *(tuple(stage for stage in each if stage[1] != stage_file(0)) for each in holdings[1:])]
        if (order := self._copies.order(holdings)) is None:
            what = "the newest checkpoint is partly on the disk of a machine that has not joined"
            self._copies.abandon_unless_held(holdings)
            self._coordinator.abort("ServerLost", what, "join from that machine's earlier folder")
        else:
            self._form(in_device_order([machines[index] for index in order]))

    def _form(self, group: list[Machine]) -> None:
        self._pool.form(group)
        key = secrets.token_hex(8)
        hosts, addresses = tuple(each.hello.host for each in group), tuple(each.hello.address for each in group)
        for rank, machine in enumerate(group):
            machine.stream = MachineStream(m.SERVER, rank)
            neighbours = [each for each in self._machines.values() if each.hello.host == machine.hello.host]
            taken = {each.roster.local_rank for each in neighbours if each.roster is not None}
            taken |= {each.device_index for each in neighbours if each.hello.device}
            local_rank = machine.device_index if machine.hello.device else min(set(range(len(taken) + 1)) - taken)
            machine.roster = m.Roster(key, rank, hosts, addresses, local_rank, machine.siblings)
        send_rosters(group)
        if self._job.backend.uses_tunnel and group[0].is_joined:
            names = ", ".join(f"{each.hello.name} is machine {rank}" for rank, each in enumerate(group))
            has_names = len({each.hello.name for each in group}) > 1
            self._notice(f"all {len(group)} machines have joined" + f": {names}" * has_names)
            group[0].tunnel = Tunnel(self._loop, functools.partial(group[0].post, m.TUNNEL))
            self._accept(group[0].tunnel.socket)
            self._copies.attach([functools.partial(each.post, m.FILES) for each in group])

    def _holds_model(self, group: list[Machine]) -> bool:
        """Return whether these machines are the run's only worker, and have begun to train."""
        return bool(group) and group[0].tunnel is not None and not self._coordinator.is_gathering

    def _dissolve(self, group: list[Machine], why: str) -> None:
        """End a group. If it was the only worker and has trained, the whole run restarts from a checkpoint."""
        tunnel = group[0].tunnel
        if tunnel is not None and (preempted := self._coordinator.preempted_machine):
            why = f"{preempted} left after SIGTERM or SIGHUP"  # Its replacement may join before the leader has left.
        if self._holds_model(group):
            if not self._job.restarts_servers:
                fix = 'set save_every, as in "60s", and leave on_failure at "auto", so that the run can continue'
                self._coordinator.abort("WorkerLost", f"{why}, and no other process has its weights", fix)
                return
            if arrivals := [each.hello.stages for each in self._pool.waiting if not each.is_spare]:
                self._copies.abandon_unless_held(arrivals, [each.rank for each in group if each.link is not None])
            self._coordinator.abort("ServerLost", why, "see that machine's output")
            return
        for machine in group:
            machine.send(m.Abort(RESTART if machine.is_joined else "WorkerLost", why, "see that machine's output"))
            machine.roster = machine.tunnel = None
        self._pool.remove(group)
        if tunnel is not None:
            tunnel.deliver(b"")
        self._loop.call_soon(self._decide)

    # Established groups -----------------------------------------------------------------------------------------------

    def _on_segment(self, machine: Machine, segment: m.Segment, payload: memoryview) -> None:
        match machine.stream.receive(segment, payload):
            case (m.TUNNEL, frame) if machine.tunnel is not None:
                machine.tunnel.deliver(frame)
                if not frame:
                    machine.stream.acknowledge()
            case (m.IDLE, ranks) if machine.rank == 0:
                for each in (each for each in machine.group[1:] if each.rank in ranks):
                    each.is_idle = each.has_left = True
            case (m.FILES, body):
                self._copies.receive(machine.rank, body, functools.partial(machine.post, m.FILES))
        machine.flush()

    def _tick(self) -> None:
        """Send heartbeats and check the machines'. After a suspend of this process, they get one more period."""
        job, now_s = self._job, time.monotonic()
        was_awake, self._ticked_s = now_s - self._ticked_s < job.lease_s / 2, now_s
        for machine in list(self._machines.values()):
            if self._farewell is not None or machine.hello.machine not in self._machines:
                continue
            machine.send_heartbeat()
            if machine.link is not None and was_awake and now_s - machine.link.last_received > job.lease_s:
                machine.is_silent = True
                machine.link.close()
