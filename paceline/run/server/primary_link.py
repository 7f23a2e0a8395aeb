"""Connect a server to server 0, the *primary*, which has the run's coordinator.

Every other server opens this connection when it starts. It carries the coordinator's commands to that server's shard of
the weights, and the shard's answers. The server cannot continue without it.
"""

import socket
from collections.abc import Callable

from paceline.errors import ServerLost
from paceline.job import Job
from paceline.launching.relays.connection_relay import answer_request
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.membership.log_locations import LogLocations
from paceline.protocol.messages import DECODER


class PrimaryLink:
    """The connection to server 0 at `address`. Creating it connects, and the owner then sends `Hello` over `link`.

    Args:
        token: The run's secret.
        on_command: Handles a message from the coordinator.
        on_socket: Accepts a worker's connection that server 0 relays. It is called in another thread.
        on_lost: Ends this server with an error.
    """

    def __init__(
        self,
        address: str,
        token: bytes,
        job: Job,
        loop: transport.EventLoop,
        logs: LogLocations,
        on_command: Callable[[m.Message], object],
        on_socket: Callable[[socket.socket], object],
        on_lost: Callable[[ServerLost], object],
    ) -> None:
        self._address = address
        self._token = token
        self._lease_s = job.lease_s
        """How long a process of the run may be unresponsive."""
        self._logs = logs
        self._on_command = on_command
        self._on_socket = on_socket
        self._on_lost = on_lost
        self._checked_s = 0.0
        sock = transport.connect(address, token, job.start_s)
        self.link = loop.attach(sock, DECODER, on_message=self._on_message, on_closed=self._on_closed)
        self.link.peer = transport.LivenessProbe()

    def check_alive(self, now_s: float) -> None:
        """Give up on a server 0 that has been silent for two leases. Call this at least four times in each lease."""
        # A late call means that this process was itself suspended, and has yet to read what has arrived meanwhile.
        was_awake = now_s - self._checked_s < self._lease_s / 2
        self._checked_s = now_s
        silent_s = now_s - self.link.peer.seen_s(self.link.last_received)
        if was_awake and silent_s > 2 * self._lease_s:
            self._lose(f"silent for {silent_s:.1f} s")

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.RelayRequest):  # A worker cannot reach this server, and waits at server 0.
            answer_request(message, self._address, self._token, self._on_socket)
            return
        if isinstance(message, m.Hello):  # On the same host, its process id shows that a silent server 0 is alive.
            link.peer = transport.LivenessProbe(message.pid, message.host)
        self._on_command(message)

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        reason = str(error) if error is not None else "it closed the link"
        self._lose(f"lost: {reason}")

    def _lose(self, how: str) -> None:
        self._on_lost(ServerLost(f"server 0 was {how}", f"see {self._logs.of(('server', 0))}; start the run again"))
