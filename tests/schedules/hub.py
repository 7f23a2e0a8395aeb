"""Server 0 of a run whose machines form the only worker. It drives the real hub, as `MachineHub` does."""

import functools
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from paceline.errors import PacelineError
from paceline.protocol import actions as act
from paceline.protocol import messages as m
from paceline.protocol.completion import events
from paceline.protocol.coordinator.run_status import run_status
from paceline.protocol.hub import hub as hubs
from paceline.protocol.hub.elastic_hub import ElasticHub
from paceline.protocol.manifest import stage_file
from paceline.protocol.membership.machines import PoolMember
from paceline.run.server.machine_hub import DECIDE_S, hub_of
from tests.schedules.folder import FULL
from tests.schedules.machine_links import Piece, Stream, TunnelEnd, Upload
from tests.schedules.processes import Link, Process
from tests.schedules.server import Primary


@dataclass(eq=False)
class Seat(PoolMember):
    """Server 0's record of a machine."""

    machine: Any = None
    stream: Stream = field(default_factory=Stream)
    heard_s: float = 0.0
    has_tunnel: bool = False
    tunnel: TunnelEnd | None = None

    def __repr__(self) -> str:
        return self.hello.machine

    def send(self, message: Any) -> None:
        if self.stream.link is not None:
            self.stream.link.send(message)


class HubServer(Primary):
    """`group` is the newest group that it has formed."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        handover, now_s = replace(self.world.folder.handover), self.clock.now_s
        self.hub = hub_of(self.job, self.coordinator, "server", f"at {now_s}", handover, now_s)
        self.group: list[Seat] = []
        self._seats: dict[Link, Seat] = {}
        if isinstance(self.hub, ElasticHub):
            self.hub.timing.left_s = self.world.scenario.left_s
        self.every(DECIDE_S, self._decide)
        self.every(self.job.lease_s / 4, self._check_silence)

    def seat_of(self, machine: Process) -> Seat | None:
        return self.hub.pool.members.get(machine.name)

    def receive(self, link: Link, message: Any) -> None:
        seat = self._seats.get(link)
        match message:
            case m.MachineHello():
                self._greet(link, message)
            case _ if seat is None:
                super().receive(link, message)
            case m.Shutdown():
                self.hub.on_leaving(seat)
            case Piece(_, topic, content) if seat.stream.accepts(message):
                if topic == m.FILES:
                    self._store(content)
                elif seat.tunnel is not None:
                    seat.tunnel.deliver(content)

    def on_closed(self, link: Link) -> None:
        seat = self._seats.pop(link, None)
        if seat is not None and seat.stream.link is link:
            seat.stream.link = None
            self._execute(self.hub.on_closed(seat, self.clock.now_s))
        elif link in self.members.values():
            self._execute(self.hub.on_worker_gone(self.clock.now_s))
        super().on_closed(link)

    def _greet(self, link: Link, hello: m.MachineHello) -> None:
        now_s = self.clock.now_s
        if (refusal := self.hub.refusal(hello)) is not None:
            link.send(refusal)
            return
        known = self.hub.pool.members.get(hello.machine)
        seat = self._seats[link] = known or Seat(hello, now_s, machine=link.other.owner)
        seat.heard_s = now_s
        if seat.roster is not None:
            link.send(seat.roster)
        seat.stream.attach(link)
        self._execute(self.hub.on_reconnected(seat, now_s) if known else self.hub.on_arrived(seat, now_s))

    def _decide(self) -> None:
        self._execute(self.hub.decide(self.clock.now_s))
        for seat, status in self.hub.statuses(run_status(self.run, self.hub.pool.status())).items():
            seat.machine.is_spare = status.state == "spare"

    def _check_silence(self) -> None:
        connected = [seat for seat in self.hub.pool.members.values() if seat.stream.link is not None]
        for seat in connected:
            if not seat.machine.is_frozen:
                seat.heard_s = self.clock.now_s
        self._execute(self.hub.check_silence({seat: seat.heard_s for seat in connected}, self.clock.now_s))

    def _stop(self, error: PacelineError | None) -> None:
        if not self._closing.has_begun:
            super()._stop(error)
            self._execute(self.hub.stop(error, self.clock.now_s))

    @property
    def _is_relaying(self) -> bool:
        return bool(self._seats)

    def _carry_out(self, action: Any) -> None:
        folder = self.world.folder
        match action:
            case hubs.Tell(seat, message):
                seat.send(message)
            case hubs.Connect(group):
                self.group = group
                group[0].has_tunnel = True
                for seat in group:
                    seat.send(seat.roster)
                self.world.reach("formed")
            case hubs.CloseTunnel(seat):
                seat.has_tunnel = False
                if seat.tunnel is not None:
                    self.after(0.0, seat.tunnel.deliver, None)
            case hubs.HangUp(seat):
                link = seat.stream.link
                link.close()
                self.on_closed(link)
            case hubs.Remember(handover):
                self.hub.can_remember = not folder.is_full
                if self.hub.can_remember:
                    folder.handover = handover
            case act.RequestStage(rank, request):
                self.group[rank].stream.post(m.FILES, request)
            case act.CompleteCheckpoint(number):
                self._on_disk(functools.partial(self._complete, number))
            case act.SetAsideCheckpoint(number):
                self.world.reach("set aside")
                folder.set_aside(number)
            case _:
                super()._carry_out(action)

    def _store(self, upload: Upload) -> None:
        folder = self.world.folder
        problem = "the machine lacks the file" if upload.stage is None else FULL if folder.is_full else ""
        if not problem and upload.number in folder.pending:
            folder.files[upload.number][stage_file(upload.rank)] = upload.stage
        self.checkpoint_event(events.StageReceived(upload.number, upload.rank, problem))

    def _complete(self, number: int) -> None:
        folder = self.world.folder
        problem = folder.commit(folder.pending[number]) if number in folder.pending else "it was deleted"
        if not problem:
            self.world.reach("stages copied")
            self.world.invariants.check_model(folder.committed[number])
        self.checkpoint_event(events.CheckpointCompleted(number, problem))
