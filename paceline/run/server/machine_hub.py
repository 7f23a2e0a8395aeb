"""Server 0's side of `machines`: drive `protocol/hub/` on the machines' links, and relay between them."""

import functools
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path

from paceline.errors import FrameError, PacelineError
from paceline.job import Job
from paceline.launching.relays.connection_relay import RelayNotices
from paceline.launching.relays.machine_relay import Machine, send_rosters
from paceline.links import transport
from paceline.links.transport import Link
from paceline.links.transport.tunnel import Tunnel
from paceline.protocol import messages as m
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.hub.elastic_hub import ElasticHub
from paceline.protocol.hub.hub import CloseTunnel, Connect, HangUp, Hub, HubAction, Remember, Tell
from paceline.protocol.machine_stream import MachineStream
from paceline.protocol.membership.elastic import GRACE_LEASES, ElasticPool, Handover
from paceline.protocol.membership.machines import MachinePool, PoolMember
from paceline.protocol.status import Status
from paceline.run.server.coordinator_driver import CoordinatorDriver
from paceline.store.events.event_log import EventLog
from paceline.store.events.event_types import MachineTraffic
from paceline.store.events.reader import last
from paceline.store.events.restarts import read_handover, write_handover
from paceline.store.events.time_left import seconds_left_in

DECIDE_S = 1.0
"""The pool's timeouts must not wait for a long lease."""


def hub_of[M: PoolMember](
    job: Job, coordinator: Coordinator, host: str, session: str, handover: Handover, now_s: float
) -> Hub[M]:
    """Return the hub with which a server 0 of this job begins on `host`."""
    needs_writer = bool(job.command)
    uses_tunnel = job.backend.uses_tunnel
    if not job.has_elastic_machines:
        pool = MachinePool[M](job.machines, job.max_workers, job.reconnect_s, host, needs_writer=needs_writer)
        pool.survives_loss = job.restarts_servers if uses_tunnel else job.when_lost != "stop"
        pool.is_synchronous = job.when.kind == "bsp"
        return Hub(pool, coordinator, session, job.lease_s, uses_tunnel)
    started = min(job.machines, 1 + len(job.hosts)) if job.listen else job.machines
    is_started_by_launcher = bool(job.hosts or (job.command and not job.listen))
    elastic = ElasticPool[M](
        size=job.machines,
        max_workers=1,
        reconnect_s=job.reconnect_s,
        host=host,
        needs_writer=needs_writer,
        fewest=job.fewest_machines,
        grace_s=min(GRACE_LEASES * job.lease_s, job.reconnect_s),
        start_s=job.start_s,
        first_size=started if is_started_by_launcher else 0,
        handover=handover,
    )
    return ElasticHub(elastic, coordinator, session, job.lease_s, now_s)


class MachineHub:
    """Runs on the server's event loop. `accept` treats a socket as a worker's new connection."""

    def __init__(
        self,
        job: Job,
        folder: Path,
        loop: transport.EventLoop,
        log: EventLog,
        driver: CoordinatorDriver,
        accept: Callable[[socket.socket], object],
        notices: RelayNotices,
    ) -> None:
        self._folder = folder
        self._loop = loop
        self._log = log
        self._accept = accept
        self._driver = driver
        self._notices = notices
        self._hub: Hub[Machine] = hub_of(
            job, driver.coordinator, transport.host(), secrets.token_hex(8), read_handover(folder), time.monotonic()
        )
        self._machines = self._hub.pool.members
        traffic = last(folder / "events" / "server-0.jsonl", MachineTraffic)
        self._traffic_bytes = traffic.nbytes if traffic else 0
        """What the machines have sent to each other, including before the checkpoint that the run resumes."""
        self._by_link: dict[Link, Machine] = {}
        loop.call_every(job.lease_s / 4, self._tick)
        loop.call_every(DECIDE_S, self._decide)

    @property
    def has_links(self) -> bool:
        """Whether any machine is connected."""
        return bool(self._by_link)

    def status(self) -> Status | None:
        """Return what the machines wait for, if anything."""
        return self._hub.pool.status()

    def statuses(self, run: Status) -> dict[Link, Status]:
        """Return what each joined machine should show while the run has this status."""
        return {each.link: status for each, status in self._hub.statuses(run).items() if each.link is not None}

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
                self._hub.on_leaving(machine)
            case m.Heartbeat() | m.Segment():  # A dismissed machine may have sent more before it heard of that.
                pass
            case _:
                raise FrameError(f"a machine has sent {type(message).__name__}")

    def on_closed(self, link: Link) -> None:
        if (machine := self._by_link.pop(link, None)) is not None and machine.link is link:
            machine.link = None
            self._execute(self._hub.on_closed(machine, time.monotonic()))

    def on_worker_gone(self) -> None:
        """Handle the end of a worker's connection to the coordinator."""
        self._execute(self._hub.on_worker_gone(time.monotonic()))

    def stop(self, error: PacelineError | None) -> None:
        """Tell all machines that the run has ended."""
        self._execute(self._hub.stop(error, time.monotonic()))

    def _greet(self, link: Link, hello: m.MachineHello) -> None:
        now_s = time.monotonic()
        if (refusal := self._hub.refusal(hello)) is not None:
            link.send(refusal)
        elif (machine := self._machines.get(hello.machine)) is None:
            self._by_link[link] = Machine(hello, now_s, link=link)
            self._estimate_time_left()
            self._execute(self._hub.on_arrived(self._by_link[link], now_s))
            self._log.flush()
        else:
            self._by_link[link] = machine
            machine.reattach(link)
            self._execute(self._hub.on_reconnected(machine, now_s))

    def _on_segment(self, machine: Machine, segment: m.Segment, payload: memoryview) -> None:
        match machine.stream.receive(segment, payload):
            case (m.TUNNEL, frame) if machine.tunnel is not None:
                machine.tunnel.deliver(frame)
                if not frame:
                    machine.stream.acknowledge()
            case (m.IDLE, ranks) if machine.rank == 0:
                self._hub.on_idle(machine, ranks)
            case (m.FILES, body):
                self._driver.copies.receive(machine.rank, body, functools.partial(machine.post, m.FILES))
        machine.flush()

    def _decide(self) -> None:
        if self._hub.pool.waiting:
            self._estimate_time_left()
        self._execute(self._hub.decide(time.monotonic()))

    def _estimate_time_left(self) -> None:
        if isinstance(self._hub, ElasticHub):
            self._hub.timing.left_s = seconds_left_in(self._folder / "events" / "worker-0.jsonl")

    def _tick(self) -> None:
        """Send heartbeats, and check the machines'."""
        if self._hub.farewell is None:
            for machine in list(self._machines.values()):
                machine.send_heartbeat()
        heard_s = {each: each.link.last_received for each in self._machines.values() if each.link is not None}
        self._execute(self._hub.check_silence(heard_s, time.monotonic()))

    def _execute(self, actions: list[HubAction[Machine]]) -> None:
        for action in actions:
            match action:
                case Tell(machine, message):
                    machine.send(message)
                case Connect(group, has_tunnel):
                    self._connect(group, has_tunnel)
                case CloseTunnel(leader):
                    tunnel = leader.tunnel
                    leader.tunnel = None
                    if tunnel is not None:
                        tunnel.deliver(b"")
                case HangUp(machine):
                    if machine.link is not None:
                        machine.link.close()
                case Remember(handover):
                    self._hub.can_remember = write_handover(self._folder, handover)
                case _:
                    self._driver.execute([action])

    def _connect(self, group: list[Machine], has_tunnel: bool) -> None:
        for rank, machine in enumerate(group):
            machine.stream = MachineStream(m.SERVER, rank)
        send_rosters(group)
        if has_tunnel:
            group[0].tunnel = Tunnel(self._loop, functools.partial(group[0].post, m.TUNNEL))
            self._accept(group[0].tunnel.socket)
            self._driver.copies.attach([functools.partial(each.post, m.FILES) for each in group])
