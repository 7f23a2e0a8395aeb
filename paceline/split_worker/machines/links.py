"""One machine's connections: to server 0, and directly to each other machine that it can reach.

Every message goes through a `MachineStream`, so a connection may drop and the route may change at any moment.
The devices of one `paceline join` are *siblings*. They talk only through Unix sockets.
"""

from __future__ import annotations

import functools
import hmac
import math
import os
import socket
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable
from pathlib import Path

import msgspec

from paceline.artifacts.live.joined_status import joined_status
from paceline.comm import transport
from paceline.comm.transport import Link
from paceline.errors import FrameError, PacelineError, ServerLost, TrainError
from paceline.exchange.client.reconnection import ATTEMPT_S, REFUSED_S, UNREACHABLE, redial
from paceline.exchange.client.routes import DIRECT_S
from paceline.job import Job
from paceline.log import notice
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import SEGMENT_BYTES, WINDOW_BYTES, MachineStream
from paceline.protocol.status import Status
from paceline.split_worker.ranks.links import close_in_forks

POLL_S = 0.005

TRAFFIC_S = 2.0
"""The interval at which a machine reports its traffic to the other machines."""

REDIAL_S = 60.0
"""The interval at which a machine tries again to reach another one directly."""


class MachineLinks:
    """Served by a thread, which also makes the callbacks. Set those, and then call `start`.

    Args:
        sock: An authenticated connection to server 0 at `address`.
        hello: Describes this machine. Its address is filled in here.
        socket_folder: Where it meets its siblings, if it has any.

    Attributes:
        on_message: Receives the sender's rank or `SERVER`, the topic and the payload.
        on_server: Receives server 0's `Roster`, `StandBy`, `Abort` and `Shutdown`.
        on_lost: Receives the error if server 0 stays unreachable, or if a message does not fit in memory.
        is_offline: Whether the link to server 0 has dropped before the run's end, and has not returned.
        refused_s: For how long a closed port may be dialled. A run with checkpoints may resume at any time.
    """

    def __init__(
        self, job: Job, sock: socket.socket, address: str, token: bytes, hello: m.MachineHello, socket_folder: str = ""
    ) -> None:
        self.on_message: Callable[[int, str, bytes], object] = lambda *_: None
        self.on_server: Callable[[m.Message], object] = lambda _: None
        self.on_lost: Callable[[PacelineError], object] = lambda _: None
        self.is_offline = False
        self.refused_s = math.inf if any(job.saves) else REFUSED_S
        self._paused_at_s = math.inf
        self.loop = transport.EventLoop()
        self.roster: m.Roster | None = None
        self.streams: dict[int, MachineStream] = {}
        self._job, self._first_socket, self._address, self._token = job, sock, address, token
        listener, own_address = transport.bind(transport.network_address(reachable_host(sock, job), 0, job.tls))
        self._listeners, self._socket_folder = [listener], Path(socket_folder)
        if hello.device is not None:
            (path := self._socket_folder / str(hello.device.index)).unlink(missing_ok=True)  # from before a restart
            self._listeners.append(transport.bind(f"unix:{path}")[0])
        for listener in self._listeners:
            close_in_forks(listener)
        self._hello = msgspec.structs.replace(hello, address=own_address, name=socket.gethostname(), pid=os.getpid())
        self._unreported_bytes = 0
        self._backlogged: set[Link] = set()
        """The direct links whose stream holds back segments until they have drained."""
        self._server: Link | None = None
        self._direct: dict[int, list[Link]] = {}
        self._free_s: dict[int, float] = {}
        """When each emulated link has finished its transfers so far."""
        self._delayed: defaultdict[int, deque[tuple[m.Segment, memoryview]]] = defaultdict(deque)
        self._ticked_s = time.monotonic()
        self._is_ending = threading.Event()
        self._thread = threading.Thread(
            target=self.loop.run, args=(self._on_out_of_memory,), name="paceline-machines", daemon=True
        )

    def start(self) -> None:
        """Greet server 0."""
        self._attach_server(self._first_socket)
        self.loop.call_every(self._job.lease_s / 4, self._tick)
        self.loop.call_every(REDIAL_S, self._dial_peers)
        self.loop.call_every(TRAFFIC_S, self._report_traffic)
        self._thread.start()

    def _on_out_of_memory(self) -> None:
        self._is_ending.set()
        what = f"the machine on {self._hello.name} ran out of host memory for a message"
        self.on_lost(TrainError(what, "free memory, or lower `join --memory` so that the model leaves more room"))

    def post(self, peer: int, topic: str, payload: bytes | bytearray | memoryview) -> None:
        """Queue a message for a machine or for `SERVER`. Any thread may call this."""
        self.loop.call(self._post, peer, topic, payload)

    def wait_for_room(self, peer: int) -> None:
        """Wait until `has_room`, or until this machine is leaving."""
        while not self.has_room(peer) and not self._is_ending.wait(POLL_S):
            pass

    def has_room(self, peer: int) -> bool:
        """Return whether less than two windows are queued for `peer`."""
        return self.streams[peer].queued_bytes < 2 * WINDOW_BYTES

    @property
    def siblings(self) -> dict[int, int]:
        """See `Roster.siblings`."""
        return {} if self.roster is None else self.roster.siblings

    def paused_s(self) -> float:
        """Return for how long server 0 has been waiting for a disconnected machine."""
        return max(0.0, time.monotonic() - self._paused_at_s)

    def is_direct(self, peer: int) -> bool:
        return bool(self._direct.get(peer))

    def stop_reconnecting(self) -> None:
        """Stay offline. The direct connections remain until `close`."""
        self._is_ending.set()

    def close(self) -> None:
        """Tell server 0 that this machine leaves, and close all connections."""
        self._is_ending.set()
        self.loop.call_soon(self._report_traffic)
        self.loop.call_soon(lambda: None if self._server is None else self._server.send(m.Shutdown()))
        self.loop.stop()
        self._thread.join(ATTEMPT_S)
        for listener in self._listeners:
            listener.close()

    # Streams ----------------------------------------------------------------------------------------------------------

    def _post(self, peer: int, topic: str, payload: bytes | bytearray | memoryview) -> None:
        self.streams[peer].push(topic, payload)
        if len(payload) > SEGMENT_BYTES:  # The loop's thread encrypts it, so that the caller can go on computing.
            self.loop.call_soon(self._flush, peer)
        else:
            self._flush(peer)
        if peer != m.SERVER:
            self._unreported_bytes += len(payload)

    def _report_traffic(self) -> None:
        if self._unreported_bytes and self._server is not None:
            self._server.send(m.MachineTraffic(self._unreported_bytes))
            self._unreported_bytes = 0

    def _flush(self, peer: int, must_rewind: bool = False) -> None:
        if must_rewind:
            self.streams[peer].rewind()
        relay = None if peer in self.siblings else self._server
        route = next(iter(self._direct.get(peer, ())), relay)
        if route is None or route in self._backlogged:
            return
        for segment, payload in self.streams[peer].outgoing():
            route.send(segment, [payload])
            # Segments carry the acknowledgements. If those queued behind a whole window, the peer would stall.
            if route is not relay and route.pending_bytes >= SEGMENT_BYTES:
                self._backlogged.add(route)
                return

    def _on_drained(self, link: Link) -> None:
        if link in self._backlogged:
            self._backlogged.remove(link)
            self._flush(link.peer)

    def acknowledge(self, peer: int) -> None:
        """Confirm the messages of `peer` at once. Call this in the loop's thread."""
        self.streams[peer].acknowledge()
        self._flush(peer)

    def _on_frame(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.Segment):
            if message.source not in self.streams:
                raise FrameError(f"a segment came from the unknown machine {message.source}")
            if link is not self._server and link.peer is None:
                self._add_direct(link, message.source)
            data = payload or memoryview(b"")
            if self._job.network and message.source != m.SERVER:
                # Timers can swap if this thread is preempted, and a segment that overtakes another would be dropped.
                (delayed := self._delayed[message.source]).append((message, data))
                delay_s = self._emulated_s(message.source, len(data))
                self.loop.call_after(delay_s, lambda: self._receive(*delayed.popleft()))
            else:
                self._receive(message, data)
        elif isinstance(message, m.Roster):
            self._on_roster(message)
        elif isinstance(message, m.Notice):
            notice(message.text)
        elif isinstance(message, m.RunStatus):
            joined_status.show(Status(message.state, message.detail))
            self._paused_at_s = min(self._paused_at_s, time.monotonic()) if message.state == "paused" else math.inf
        elif isinstance(message, m.StandBy):
            self.on_server(message)
        elif not isinstance(message, m.Heartbeat):
            self._is_ending.set()
            self.on_server(message)

    def _receive(self, segment: m.Segment, payload: memoryview) -> None:
        if (message := self.streams[segment.source].receive(segment, payload)) is not None:
            self.on_message(segment.source, *message)
        self._flush(segment.source)

    def _emulated_s(self, peer: int, nbytes: int) -> float:
        """Return how much later a segment would arrive over the job's `network`."""
        assert self.roster is not None
        ends, now_s = [self._job.paths.of("worker", rank) for rank in (peer, self.roster.rank)], time.monotonic()
        transfer_s = 8 * nbytes / min(end.bits_per_s for end in ends)
        self._free_s[peer] = max(self._free_s.get(peer, 0.0), now_s) + transfer_s
        return self._free_s[peer] + max(end.delay_s for end in ends) - now_s

    def _tick(self) -> None:
        """Send heartbeats, and close silent connections. After a suspend of this process, they get one more period."""
        now_s, lease_s = time.monotonic(), self._job.lease_s
        was_awake, self._ticked_s = now_s - self._ticked_s < lease_s / 2, now_s
        for link in [*filter(None, [self._server]), *(link for links in self._direct.values() for link in links)]:
            link.send(m.Heartbeat())
            if was_awake and now_s - link.last_received > lease_s:
                link.close(TimeoutError(f"it was silent for {now_s - link.last_received:.1f} s"))
        for peer in self.streams:
            self.acknowledge(peer)
        self._dial_siblings()

    # The connection to server 0 ---------------------------------------------------------------------------------------

    def _attach(self, sock: socket.socket) -> Link:
        close_in_forks(sock)
        return self.loop.attach(sock, m.DECODER, self._on_frame, self._on_closed, on_drained=self._on_drained)

    def _attach_server(self, sock: socket.socket) -> None:
        if self._is_ending.is_set():
            sock.close()
            return
        self._server, self.is_offline = self._attach(sock), False
        self._server.send(msgspec.structs.replace(self._hello, is_spare=joined_status.is_spare))

    def _on_roster(self, roster: m.Roster) -> None:
        if self.roster is None:
            self.roster, self._hello = roster, msgspec.structs.replace(self._hello, group=roster.group)
            peers = [m.SERVER, *(peer for peer in range(len(roster.hosts)) if peer != roster.rank)]
            self.streams = {peer: MachineStream(roster.rank, peer) for peer in peers}
            self._peer_token = hmac.digest(self._token, roster.group.encode(), "sha256")
            for listener in self._listeners:
                self.loop.listen(listener, self._peer_token, self._attach)
            self.on_server(roster)
        for peer in self.streams:  # Server 0 drops what it cannot forward.
            if not self.is_direct(peer):
                self._flush(peer, must_rewind=True)
        self._dial_peers()

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        if link is self._server:
            self._server = None
            if not self._is_ending.is_set():
                self.is_offline = True
                reason = f"the link to the run was lost: {error or 'it closed'}"
                threading.Thread(target=self._reconnect, args=(reason,), name="paceline-redial", daemon=True).start()
        elif link.peer is not None:
            was_route = self._direct[link.peer][0] is link
            self._direct[link.peer].remove(link)
            self._backlogged.discard(link)
            self._flush(link.peer, must_rewind=was_route)

    def _reconnect(self, reason: str) -> None:
        """Dial server 0 until it answers. Runs in a thread of its own."""
        dial = functools.partial(transport.connect_to_server, self._address, self._token, ATTEMPT_S)
        try:
            sock = redial(dial, reason, self._job.reconnect_s, self.refused_s, self._is_ending.is_set)
        except ServerLost as error:
            self.on_lost(error)
            return
        if sock is not None:
            self.loop.call_soon(self._attach_server, sock)

    # Direct connections -----------------------------------------------------------------------------------------------

    def _dial_peers(self) -> None:
        """Both ends dial, because a firewall may admit only one direction."""
        if (roster := self.roster) is None:
            return
        self._dial_siblings()
        for peer, (host, address) in enumerate(zip(roster.hosts, roster.addresses, strict=True)):
            if peer == roster.rank or peer in self.siblings or self.is_direct(peer):
                continue
            if transport.is_foreign_loopback(transport.host_of(address), host):
                self._report_unreachable(peer)
            else:
                self.loop.call_after(DIRECT_S, functools.partial(self._report_unreachable, peer))
                threading.Thread(target=self._dial, args=(peer, address), name="paceline-dial", daemon=True).start()

    def _dial_siblings(self) -> None:
        for peer, index in self.siblings.items():
            if not (self.is_direct(peer) or self._is_ending.is_set()):
                address = f"unix:{self._socket_folder / str(index)}"
                threading.Thread(target=self._dial, args=(peer, address), name="paceline-dial", daemon=True).start()

    def _dial(self, peer: int, address: str) -> None:
        try:
            sock = transport.connect(address, self._peer_token, ATTEMPT_S)
        except UNREACHABLE:  # The route through server 0 remains.
            self.loop.call_soon(self._report_unreachable, peer)
        else:
            self.loop.call_soon(lambda: self._add_direct(self._attach(sock), peer))

    def _report_unreachable(self, peer: int) -> None:
        """Server 0 tells the user about its relaying once both machines have reported each other."""
        assert self.roster is not None
        is_near = self.roster.hosts[peer] == transport.host()
        if self._job.hosts and self.roster.hosts[0] in (transport.host(), self.roster.hosts[peer]):
            return  # Between the first machine and a host, ssh is the expected route, and no detour.
        if self._server is not None and not (is_near or self.is_direct(peer) or self._is_ending.is_set()):
            self._server.send(m.Unreachable(peer))

    def _add_direct(self, link: Link, peer: int) -> None:
        assert self.roster is not None
        link.peer = peer
        link.send(m.Segment(self.roster.rank, peer, 0))  # It tells the other end who has dialled.
        self._direct.setdefault(peer, []).append(link)
        self._flush(peer, must_rewind=self._direct[peer] == [link])


def reachable_host(link: socket.socket, job: Job) -> str:
    """Return this host's address. A link to a server on the same host may use loopback although peers are remote."""
    host = transport.own_host(link)
    has_remote_peers = job.place(0)[0] in transport.WILDCARD_HOSTS or bool(job.hosts and not job.listen)
    is_hidden = transport.is_loopback(host) and has_remote_peers
    return transport.own_address() if is_hidden else host
