"""The serving machine's end of `MachineLinks`, for the machines of a worker and for the ranks of `--ddp`."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.errors import FrameError
from paceline.launching.relays.connection_relay import End, RelayNotices
from paceline.links.transport import Link
from paceline.links.transport.tunnel import Tunnel
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import SEGMENT_BYTES, MachineStream
from paceline.protocol.membership.machines import PoolMember


@dataclass(eq=False)
class Machine(PoolMember):
    """A member of the pool with its connections. `link` is None while it is absent."""

    link: Link | None = None
    stream: MachineStream = field(default_factory=lambda: MachineStream(m.SERVER, m.SERVER))
    tunnel: Tunnel | None = None
    unreachable: set[int] = field(default_factory=set)
    """The ranks to which it could not connect."""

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

    def send_heartbeat(self) -> None:
        self.send(m.Heartbeat())
        if self.roster is not None:
            self.stream.acknowledge()
            self.flush()

    def relay(self, segment: m.Segment, payload: memoryview) -> bool:
        """Pass on this machine's segment, or return False if it is for the server. Raises FrameError."""
        assert self.roster is not None
        if segment.source != self.roster.rank or not m.SERVER <= segment.target < len(self.group):
            raise FrameError(f"machine {self.rank} sends a segment from {segment.source} to {segment.target}")
        if segment.target == m.SERVER:
            return False
        self.group[segment.target].send(segment, payload)
        return True

    def reattach(self, link: Link) -> None:
        """Continue on a new connection. The rosters make all machines repeat what could not be relayed meanwhile."""
        old = self.link
        self.link = link
        if old is not None:
            old.close()
        self.stream.rewind()
        send_rosters(self.group)
        self.flush()

    def report_unreachable(self, rank: int, notices: RelayNotices) -> None:
        """Note that it cannot connect to this rank, and tell the user once that holds in both directions."""
        other = self.group[rank]
        self.unreachable.add(rank)
        if self.rank in other.unreachable:
            one, two = (End("machine", each.rank, each.hello.address, each.send) for each in (self, other))
            notices.add(one, two)


def send_rosters(group: Sequence[Machine]) -> None:
    for machine in group:
        assert machine.roster is not None
        machine.send(machine.roster)


def allocate_segment(nbytes: int) -> memoryview:
    """Return a buffer for a segment. Raises FrameError if it is too large."""
    if nbytes > SEGMENT_BYTES:
        raise FrameError(f"a segment has {nbytes} bytes, and at most {SEGMENT_BYTES} are allowed")
    return memoryview(bytearray(nbytes))
