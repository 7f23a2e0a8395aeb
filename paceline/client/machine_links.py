"""One machine's connections: to server 0, and directly to each other machine that it can reach.

Machines that train together meet at *server 0*, the run's main server. Each sends it a `MachineHello`. Once all have
arrived, the server answers with a `Roster` of their ranks and addresses, and the machines dial each other.
`MachineGroup` in `group.py`, or `ddp/rank.py`, creates the `MachineLinks`. Gradients and all other messages
then travel through its `post`.

- A *link* is one connection. The *route* to a peer is the oldest direct link to it. Without one, it is the link to
  server 0, which relays.
- A *stream* (`MachineStream`) is the ordered sequence of messages to and from one peer. It divides them into numbered
  *segments*, and keeps each until the peer has acknowledged it. A link may thus drop, and the route may change, at any
  moment: the stream then sends the unacknowledged segments again. At most a *window* of bytes is unacknowledged.
- One `paceline join` on a host with several GPUs starts a process for each, and each counts as a machine. These are
  *siblings*. They talk to each other only through Unix sockets, and never through server 0.
"""

import functools
import hmac
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from paceline.client import background_messages
from paceline.client.emulated_network import EmulatedNetwork
from paceline.client.reconnection import ATTEMPT_S, REFUSED_S, UNREACHABLE, redial
from paceline.client.routes import DIRECT_S
from paceline.errors import FrameError, PacelineError, ServerLost, TrainError
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport import Link
from paceline.links.transport.forks import close_in_forks
from paceline.monitor.live.joined_status import joined_status
from paceline.protocol import messages as m
from paceline.protocol.machine_stream import SEGMENT_BYTES, WINDOW_BYTES, MachineStream
from paceline.protocol.status import Status
from paceline.utils.log import notice

POLL_S = 0.005
"""The interval at which a waiting thread looks at the state of the links."""

MAX_INLINE_BYTES = 32 << 10
"""A sender encrypts a message of up to this size itself, which takes less time than waking the loop's thread."""

TRAFFIC_S = 2.0
"""The interval at which a machine tells server 0 how many bytes it has sent to the other machines."""

REDIAL_S = 60.0
"""The interval at which a machine tries again to reach another one directly."""


class MachineLinks:
    """Delivers messages between this machine and its peers, in order and exactly once.

    Set the callbacks, call `start`, and finally `close`. A thread runs the event `loop`, which reads the sockets, makes
    the callbacks and sends heartbeats, so all that goes on while the script computes. Apart from `post`, other threads
    change the streams and links only through `loop.call`, which takes the loop's lock, or through `loop.call_soon`.
    Dialling blocks, so each attempt has a thread of its own. A `peer` is another machine's rank in the roster, or
    `SERVER`.

    Args:
        job: The run's settings.
        sock: An authenticated connection to server 0.
        address: Where to dial server 0 again if that connection drops.
        token: The run's secret.
        hello: Describes this machine. Its address is filled in here.
        socket_folder: Where it meets its siblings, if it has any.

    Attributes:
        on_message: Receives the sender's rank or `SERVER`, the topic and the payload.
        on_server: Receives the messages of server 0 that the owner must act on: the first `Roster`, `StandBy`, `Abort`
            and `Shutdown`. `StandBy` says that this machine replaces an idle one, and is not needed until a restart.
        on_lost: Receives the error if server 0 stays unreachable, or if a message does not fit in memory.
        is_offline: Whether the link to server 0 has dropped before the run's end, and has not returned.
        refused_s: For how long to keep dialling server 0 while its port is closed. A run with checkpoints has no such
            limit, because its server may be started again.
        background: Sends the messages that those of `post` may overtake. They also arrive at `on_message`.
        roster: The machines of this group, or None until all have arrived.
        streams: The stream of each peer. They exist once the roster has arrived.
    """

    _peer_token: bytes
    """Authenticates the direct links. It depends on the roster's `group` id, so only its machines can connect."""

    def __init__(
        self, job: Job, sock: socket.socket, address: str, token: bytes, hello: m.MachineHello, socket_folder: str = ""
    ) -> None:
        self.on_message: Callable[[int, str, bytes], object] = lambda *_: None
        self.on_server: Callable[[m.Message], object] = lambda _: None
        self.on_lost: Callable[[PacelineError], object] = lambda _: None
        self.is_offline = False
        saves_checkpoints = any(job.saves)
        self.refused_s = math.inf if saves_checkpoints else REFUSED_S
        self.loop = transport.EventLoop(spins=False)  # Polling would take the core and the GIL from the script.
        self.background = background_messages.BackgroundMessages(self.loop, self.post, self._deliver)
        self.roster: m.Roster | None = None
        self.streams: dict[int, MachineStream] = {}

        self._job = job
        self._first_socket = sock
        self._address = address
        self._token = token
        self._socket_folder = Path(socket_folder)

        any_free_port = 0
        wanted_address = transport.network_address(reachable_host(sock, job), any_free_port, job.tls)
        listener, own_address = transport.bind(wanted_address)
        self._listeners = [listener]
        if hello.device is not None:  # This machine is one of several devices of a `paceline join`.
            self._listeners.append(self._bind_for_siblings(hello.device.index))
        for listener in self._listeners:
            close_in_forks(listener)
        self._hello = msgspec.structs.replace(hello, address=own_address, name=socket.gethostname(), pid=os.getpid())

        self._server: Link | None = None
        """The link to server 0, or None while there is none."""
        self._direct: dict[int, list[Link]] = {}
        """The direct links to each peer, oldest first. There can be several, because both ends dial."""
        self._backlogged: set[Link] = set()
        """The direct links whose stream holds back segments until they have drained."""
        self._push_lock = threading.Lock()
        """Keeps posted messages whole. The loop's lock would make a sender wait while earlier ones are encrypted."""
        self._posted_bytes = 0
        """The bytes posted to other machines."""
        self._reported_bytes = 0
        self._last_tick_s = time.monotonic()
        self._paused_since_s: float | None = None
        """When server 0 reported that the run waits for a disconnected machine, or None if it does not."""
        self._emulated_network: EmulatedNetwork | None = None
        self._is_ending = threading.Event()
        """Is set once this machine leaves or the run ends. A lost link to server 0 is then not dialled again."""
        self._thread = threading.Thread(
            target=self.loop.run, args=(self._on_out_of_memory,), name="paceline-machines", daemon=True
        )

    def _socket_path(self, device_index: int) -> Path:
        return self._socket_folder / str(device_index)

    def _bind_for_siblings(self, device_index: int) -> socket.socket:
        path = self._socket_path(device_index)
        path.unlink(missing_ok=True)  # The file may remain from before a restart.
        listener, _ = transport.bind(f"unix:{path}")
        return listener

    def start(self) -> None:
        """Greet server 0, and start the loop's thread."""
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
        """Queue a message for a machine or for `SERVER`. Any thread may call this. The payload must never change."""
        with self._push_lock:
            self.streams[peer].push(topic, payload)
            if peer != m.SERVER:
                self._posted_bytes += len(payload)
        if len(payload) > MAX_INLINE_BYTES:
            # The loop's thread encrypts and sends a large message, so that the caller can go on computing.
            self.loop.call_soon(self._flush, peer)
        else:
            self.loop.call_without_waiting(self._flush, peer)

    def wait_for_room(self, peer: int) -> None:
        """Wait until `has_room`, or until this machine is leaving."""
        while not self.has_room(peer) and not self._is_ending.wait(POLL_S):
            pass

    def has_room(self, peer: int) -> bool:
        """Return whether less than two windows are queued for `peer`.

        Senders wait for this to bound the queue's memory. One window may be in flight, and the second is then ready to
        follow as the acknowledgements arrive.
        """
        return self.streams[peer].queued_bytes < 2 * WINDOW_BYTES

    @property
    def siblings(self) -> dict[int, int]:
        """The rank of each sibling, with the index of its device."""
        return {} if self.roster is None else self.roster.siblings

    def paused_s(self) -> float:
        """Return for how long server 0 has been waiting for a disconnected machine."""
        since_s = self._paused_since_s  # The loop's thread may change it.
        return 0.0 if since_s is None else time.monotonic() - since_s

    def is_direct(self, peer: int) -> bool:
        """Return whether messages reach `peer` without passing through server 0."""
        return bool(self._direct.get(peer))

    def stop_reconnecting(self) -> None:
        """Do not dial server 0 again if its link drops. The existing links remain until `close`."""
        self._is_ending.set()

    def close(self) -> None:
        """Tell server 0 that this machine leaves, and close all connections."""
        self._is_ending.set()
        self.loop.call_soon(self._report_traffic)
        self.loop.call_soon(self._send_shutdown)
        self.loop.stop()  # The loop first makes the queued calls.
        self._thread.join(ATTEMPT_S)
        for listener in self._listeners:
            listener.close()

    def _send_shutdown(self) -> None:
        if self._server is not None:
            self._server.send(m.Shutdown())

    # Sending ----------------------------------------------------------------------------------------------------------

    def _report_traffic(self) -> None:
        unreported_bytes = self._posted_bytes - self._reported_bytes
        if unreported_bytes and self._server is not None:
            self._server.send(m.MachineTraffic(unreported_bytes))
            self._reported_bytes += unreported_bytes

    def _route(self, peer: int) -> Link | None:
        """Return the link that carries the segments for `peer`, or None if there is none at the moment."""
        direct = self._direct.get(peer)
        if direct:
            return direct[0]
        return None if peer in self.siblings else self._server

    def _resend(self, peer: int) -> None:
        """Send all unacknowledged segments again, because those in flight may have been lost."""
        self.streams[peer].rewind()
        self._flush(peer)

    def _flush(self, peer: int) -> None:
        """Pass the segments that the stream's window allows to its route."""
        route = self._route(peer)
        if route is None or route in self._backlogged:
            return  # The segments stay in the stream until a link arrives or drains.
        is_direct = route is not self._server
        for segment, payload in self.streams[peer].outgoing():
            route.send(segment, [payload])
            # Segments also carry the acknowledgements for the opposite direction. If those were queued behind a whole
            # window, the peer would stall. A direct link therefore gets only a segment or two at a time.
            if is_direct and route.pending_bytes >= SEGMENT_BYTES:
                self._backlogged.add(route)
                return

    def _on_drained(self, link: Link) -> None:
        """Continue a stream once its link has written all that was queued."""
        if link in self._backlogged:
            self._backlogged.remove(link)
            self._flush(link.peer)

    def acknowledge(self, peer: int) -> None:
        """Confirm the messages of `peer` at once. Call this in the loop's thread."""
        self.streams[peer].acknowledge()
        self._flush(peer)

    # Receiving --------------------------------------------------------------------------------------------------------

    def _attach(self, sock: socket.socket) -> Link:
        """Let the loop serve an authenticated socket, whether it leads to server 0 or to a machine."""
        close_in_forks(sock)  # A DataLoader's processes must not keep the link of a dead machine open.
        return self.loop.attach(sock, m.DECODER, self._on_frame, self._on_closed, on_drained=self._on_drained)

    def _on_frame(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        """Handle whatever arrives on any link. Machines send only segments and heartbeats."""
        if isinstance(message, m.Segment):
            self._on_segment(link, message, payload or memoryview(b""))
        elif isinstance(message, m.Roster):
            self._on_roster(message)
        elif isinstance(message, m.Notice):
            notice(message.text)
        elif isinstance(message, m.RunStatus):
            self._on_status(message)
        elif isinstance(message, m.StandBy):
            self.on_server(message)
        elif isinstance(message, m.Heartbeat):
            pass  # The link has noted when it last received anything.
        else:  # `Abort` and `Shutdown` end this machine's part in the run.
            self._is_ending.set()
            self.on_server(message)

    def _on_segment(self, link: Link, segment: m.Segment, payload: memoryview) -> None:
        if segment.source not in self.streams:
            raise FrameError(f"a segment came from the unknown machine {segment.source}")
        is_from_unknown_caller = link is not self._server and link.peer is None
        if is_from_unknown_caller:  # The first segment on an accepted link says who has dialled.
            self._add_direct(link, segment.source)
        if self._emulated_network is not None and segment.source != m.SERVER:
            self._emulated_network.delay(segment, payload)
        else:
            self._receive(segment, payload)

    def _receive(self, segment: m.Segment, payload: memoryview) -> None:
        """Give a segment to its stream, and deliver the message that it completes, if any."""
        message = self.streams[segment.source].receive(segment, payload)
        if message is not None:
            topic, content = message
            handle = self.background.on_message if topic in background_messages.TOPICS else self.on_message
            handle(segment.source, topic, content)
        # The segment may have made room in the window, or may need an acknowledgement.
        self._flush(segment.source)

    def _deliver(self, peer: int, topic: str, payload: bytes) -> None:
        self.on_message(peer, topic, payload)

    # Silent and closed links ------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Send heartbeats and acknowledgements, and close silent links.

        The job's `lease_s` is the heartbeat timeout. This method runs four times in that period.
        """
        now_s = time.monotonic()
        timeout_s = self._job.lease_s
        # A late tick means that this process was suspended and could not read. Its links then get one more period.
        was_awake = now_s - self._last_tick_s < timeout_s / 2
        self._last_tick_s = now_s

        for link in self._all_links():
            link.send(m.Heartbeat())
            silent_s = now_s - link.last_received
            if was_awake and silent_s > timeout_s:
                link.close(TimeoutError(f"it was silent for {silent_s:.1f} s"))
        for peer in self.streams:  # A stream does not acknowledge small messages by itself.
            self.acknowledge(peer)
        self._dial_siblings()  # Server 0 does not relay for siblings, so they cannot wait for `REDIAL_S`.

    def _all_links(self) -> list[Link]:
        links = [] if self._server is None else [self._server]
        for direct in self._direct.values():
            links += direct
        return links

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        """Dial server 0 again, or move a peer's stream to its next route."""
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
            if was_route:
                self._resend(link.peer)
            else:
                self._flush(link.peer)

    # The connection to server 0 ---------------------------------------------------------------------------------------

    def _attach_server(self, sock: socket.socket) -> None:
        """Greet server 0 on the first connection, or on a new one."""
        if self._is_ending.is_set():
            sock.close()
            return
        self._server = self._attach(sock)
        self.is_offline = False
        # `joined_status` holds the state that server 0 has last reported, such as that this machine is only a spare.
        self._server.send(msgspec.structs.replace(self._hello, is_spare=joined_status.is_spare))

    def _on_roster(self, roster: m.Roster) -> None:
        """Handle the roster, which server 0 sends again whenever a member has reconnected."""
        if self.roster is None:
            self._enter_group(roster)
        # Server 0 drops the segments that it cannot forward, so the relayed streams may have lost some meanwhile.
        for peer in self.streams:
            if not self.is_direct(peer):
                self._resend(peer)
        self._dial_peers()

    def _enter_group(self, roster: m.Roster) -> None:
        """Create a stream for each peer, and begin to accept their direct links."""
        self._hello = msgspec.structs.replace(self._hello, group=roster.group)  # A reconnection must name the group.
        self.roster = roster
        if self._job.network:
            self._emulated_network = EmulatedNetwork(self._job, roster.rank, self.loop, self._receive)
        machines = [peer for peer in range(len(roster.hosts)) if peer != roster.rank]
        self.streams = {peer: MachineStream(roster.rank, peer) for peer in [m.SERVER, *machines]}
        self._peer_token = hmac.digest(self._token, roster.group.encode(), "sha256")
        for listener in self._listeners:
            self.loop.listen(listener, self._peer_token, self._attach)
        self.on_server(roster)

    def _on_status(self, status: m.RunStatus) -> None:
        """Show the run's state to the user, and note when a pause has begun."""
        joined_status.show(Status(status.state, status.detail))
        if status.state != "paused":
            self._paused_since_s = None
        elif self._paused_since_s is None:
            self._paused_since_s = time.monotonic()

    def _reconnect(self, reason: str) -> None:
        """Dial server 0 until it answers. Runs in a thread of its own."""
        dial = functools.partial(transport.connect_to_server, self._address, self._token, ATTEMPT_S)
        try:
            # It gives up after the job's `reconnect_s`, and returns None if this machine leaves meanwhile.
            sock = redial(dial, reason, self._job.reconnect_s, self.refused_s, self._is_ending.is_set)
        except ServerLost as error:
            self.on_lost(error)
            return
        if sock is not None:
            self.loop.call_soon(self._attach_server, sock)

    # Direct connections -----------------------------------------------------------------------------------------------

    def _dial_peers(self) -> None:
        """Try to reach each machine that has no direct link. Both ends dial, because a firewall may admit only one."""
        roster = self.roster
        if roster is None:
            return
        self._dial_siblings()
        for peer, (host, address) in enumerate(zip(roster.hosts, roster.addresses, strict=True)):
            if peer == roster.rank or peer in self.siblings or self.is_direct(peer):
                continue
            if transport.is_foreign_loopback(transport.host_of(address), host):
                self._report_unreachable(peer)  # Another host's loopback address would lead to this host.
            else:
                # A firewall that drops packets gives no sign, so the report does not wait for the attempt to fail.
                self.loop.call_after(DIRECT_S, functools.partial(self._report_unreachable, peer))
                self._start_dialling(peer, address)

    def _dial_siblings(self) -> None:
        for peer, device_index in self.siblings.items():
            if not (self.is_direct(peer) or self._is_ending.is_set()):
                self._start_dialling(peer, f"unix:{self._socket_path(device_index)}")

    def _start_dialling(self, peer: int, address: str) -> None:
        threading.Thread(target=self._dial, args=(peer, address), name="paceline-dial", daemon=True).start()

    def _dial(self, peer: int, address: str) -> None:
        """Make one attempt to connect, and hand the result to the loop. Runs in a thread of its own."""
        try:
            sock = transport.connect(address, self._peer_token, ATTEMPT_S)
        except UNREACHABLE:  # The route through server 0 remains.
            self.loop.call_soon(self._report_unreachable, peer)
        else:
            self.loop.call_soon(lambda: self._add_direct(self._attach(sock), peer))

    def _report_unreachable(self, peer: int) -> None:
        """Tell server 0 that a machine on another host still has no direct link to this one.

        Once two machines have reported each other, server 0 tells the user that it relays their traffic.
        """
        assert self.roster is not None
        own_host = transport.host()
        peer_host = self.roster.hosts[peer]
        if peer_host == own_host or self.is_direct(peer):
            return
        # With the job's `hosts`, a launcher on the first machine's host has started the others over ssh. Traffic to and
        # from that host is expected to go through ssh, so the user needs no notice that it is relayed.
        if self._job.hosts and self.roster.hosts[0] in (own_host, peer_host):
            return
        if self._server is not None and not self._is_ending.is_set():
            self._server.send(m.Unreachable(peer))

    def _add_direct(self, link: Link, peer: int) -> None:
        """Record a direct link that either end has dialled."""
        assert self.roster is not None
        link.peer = peer
        # This empty segment tells the other end who has dialled.
        link.send(m.Segment(source=self.roster.rank, target=peer, received=0))
        self._direct.setdefault(peer, []).append(link)
        is_new_route = self._direct[peer] == [link]
        if is_new_route:
            # Later segments would overtake those that are still being relayed, and the peer would drop them.
            self._resend(peer)
        else:
            self._flush(peer)


def reachable_host(link: socket.socket, job: Job) -> str:
    """Return the address of this host that peers should dial, given its connection to server 0.

    That is usually the local end of the connection. But a connection to a server on the same host, or through ssh,
    uses loopback even if the peers are remote.
    """
    host = transport.own_host(link)
    server_host, _ = job.place(0)  # The host and port on which server 0 listens.
    listens_everywhere = server_host in transport.WILDCARD_HOSTS
    uses_ssh = bool(job.hosts) and not job.listen  # Machines on `hosts` reach server 0 through ssh.
    if transport.is_loopback(host) and (listens_everywhere or uses_ssh):
        return transport.own_address()
    return host
