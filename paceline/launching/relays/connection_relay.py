"""Server 0 joins the connections of processes that cannot reach each other (see `client/routes.py`)."""

import contextlib
import socket
import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from paceline.client.reconnection import UNREACHABLE
from paceline.client.routes import meet
from paceline.errors import FrameError
from paceline.links import transport
from paceline.links.transport import Link
from paceline.links.transport.splice import Splice
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member
from paceline.store.events.event_log import EventLog

WAIT_S = 2.0
"""How long a request waits for the other end. Its sender then asks again, unless it has found a direct route."""

COLLECT_S = 1.0
"""The pairs that are relayed within this time share one notice."""

NAMED_PAIRS = 8

COST = "Unless one of them runs there, every byte then crosses its link twice, which is slower."
PEER_FIX = (
    "For direct links, let these hosts accept TCP connections from each other on the ephemeral ports "
    "(32768-60999 on Linux), or join over a VPN."
)
TUNNEL_FIX = "A loopback address means a tunnel or a local proxy. For direct links, join over a VPN instead."


class End(NamedTuple):
    """A relayed process, and the address at which the other could not reach it. `tell` shows it a message."""

    role: str
    number: int
    address: str
    tell: Callable[[m.Notice], object] | None = None

    def __str__(self) -> str:
        place = self.address.partition(":")[2].partition("#")[0].partition(",")[0]
        place = place if self.role == "server" else place.rpartition(":")[0]
        return f"{self.role} {self.number}" + (f" ({place})" if place else "")


class RelayNotices:
    """Reports each relayed pair once in the run's log, and tells each process of the first pair that it is in."""

    def __init__(self, loop: transport.EventLoop, log: EventLog) -> None:
        self._loop = loop
        self._log = log
        self._reported: set[tuple[str, ...]] = set()
        self._told: set[tuple[object, str]] = set()
        self._pairs: list[tuple[End, End]] = []

    def add(self, one: End, other: End) -> None:
        """Record that server 0 relays between these two."""
        one, other = sorted((one, other), key=lambda end: (end.role == "server", end.number))
        for end in one, other:
            if end.tell is not None and (end.tell, other.role) not in self._told:
                self._told.add((end.tell, other.role))
                end.tell(m.Notice(_describe([(one, other)])))
        if (names := (str(one), str(other))) not in self._reported:
            self._reported.add(names)
            self._pairs.append((one, other))
            if len(self._pairs) == 1:
                self._loop.call_after(COLLECT_S, self.flush)

    def flush(self) -> None:
        """Log the pairs that have not been reported yet."""
        pairs = self._pairs
        self._pairs = []
        for role in sorted({other.role for _, other in pairs}):
            self._log.write("notice", text=_describe([pair for pair in pairs if pair[1].role == role]))


def _describe(pairs: list[tuple[End, End]]) -> str:
    is_server = pairs[0][1].role == "server"
    named = [f"{one} {'cannot reach' if is_server else 'and'} {other}" for one, other in sorted(pairs, key=str)]
    more = f", like {len(pairs) - NAMED_PAIRS} more pairs" if len(pairs) > NAMED_PAIRS else ""
    if is_server:
        fix = "Server 0 then carries that server's share too. For direct links, open that server's port."
        return f"{', '.join(named[:NAMED_PAIRS])}{more}, so server 0 relays the traffic. {fix}"
    others = "".join(f", nor can {each}" for each in named[1:NAMED_PAIRS])
    hosts = (transport.host_of(end.address).strip("[]") for pair in pairs for end in pair)
    fix = TUNNEL_FIX if any(map(transport.is_loopback, hosts)) else PEER_FIX
    relay = "the serving machine" if pairs[0][1].role == "machine" else "server 0"
    return f"{named[0]} cannot reach each other{others}{more}, so {relay} relays the traffic. {COST} {fix}"


class ConnectionRelay:
    """Pairs requests by their key. Runs on the server's event loop.

    Args:
        links: The connected processes. Only two of these workers, or a worker and one of these servers, are paired.
        launched: The number of workers whose output already appears in the serving terminal.
        on_closed: Is called when a relayed connection has ended.
    """

    def __init__(
        self,
        loop: transport.EventLoop,
        log: EventLog,
        links: Mapping[Member, Link],
        launched: int,
        on_closed: Callable[[], object],
    ) -> None:
        self.notices = RelayNotices(loop, log)
        self._loop = loop
        self._links = links
        self._launched = launched
        self._on_closed = on_closed
        self._waiting: dict[Link, m.RelayRequest] = {}
        self._splices: set[Splice] = set()
        self._closed_bytes = 0

    @property
    def is_busy(self) -> bool:
        """Whether any relayed connection is open."""
        return bool(self._splices)

    @property
    def copied_bytes(self) -> int:
        return self._closed_bytes + sum(splice.copied_bytes for splice in self._splices)

    def receive(self, link: Link, request: m.RelayRequest) -> None:
        """Pair a request, or let it wait. Raises FrameError if its link has another use."""
        if link.peer is not None or link.pending_bytes or link in self._waiting:
            raise FrameError("a request for a relay needs a connection of its own")
        wanted = request.key, request.target, request.source
        for other, earlier in self._waiting.items():
            if (earlier.key, earlier.source, earlier.target) == wanted and not other.closed and self._allows(request):
                del self._waiting[other]
                self._join(link, other)
                self.notices.add(self._end(request.target, request.address), self._end(request.source, earlier.address))
                return
        self._waiting[link] = request
        self._loop.call_after(WAIT_S, lambda: self._expire(link, request))
        if request.target[0] == "server" and (server := self._links.get(request.target)) is not None:
            server.send(request)

    def _allows(self, request: m.RelayRequest) -> bool:
        """A worker that reconnects opens its links to all servers before it greets any."""
        ends = request.source, request.target
        servers = [end for end in ends if end[0] == "server"]
        return len(servers) < 2 and request.source != request.target and all(e in self._links for e in servers or ends)

    def _end(self, member: Member, address: str) -> End:
        link = self._links.get(member) if member[0] == "worker" and member[1] >= self._launched else None
        return End(*member, address, None if link is None else link.send)

    def _expire(self, link: Link, request: m.RelayRequest) -> None:
        if self._waiting.get(link) is request:
            del self._waiting[link]
            link.send(m.RelayReply(is_connected=False))

    def _join(self, one: Link, other: Link) -> None:
        reply = transport.encode_head(msgspec.msgpack.encode(m.RelayReply(is_connected=True)), 0)
        self._splices.add(Splice(self._loop, one.detach(), other.detach(), reply, self._forget))

    def _forget(self, splice: Splice) -> None:
        self._splices.remove(splice)
        self._closed_bytes += splice.copied_bytes
        self._on_closed()


def answer_request(
    request: m.RelayRequest, primary: str, token: bytes, on_socket: Callable[[socket.socket], object]
) -> None:
    """As another server, meet a worker that waits at server 0. The worker asks again if this attempt fails."""
    own = m.RelayRequest(request.key, request.target, request.source, "")

    def connect() -> None:
        with contextlib.suppress(*UNREACHABLE):
            if (sock := meet(primary, token, own, lambda: False)) is not None:
                on_socket(sock)

    threading.Thread(target=connect, name="paceline-route", daemon=True).start()
