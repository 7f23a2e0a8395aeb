"""An agent's connection to the hub, which it dials again whenever it drops."""

import socket
import threading
import time
from collections.abc import Callable

from paceline.client.reconnection import ATTEMPT_S, REFUSED_S, redial
from paceline.errors import ServerLost
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m

CLOSED_PORT_S = 2 * REFUSED_S
"""A port that refuses connections for so long means that the run has ended. A firewall may do that for a while."""


class HubLink:
    """Served by a thread. It keeps the hub up to date with the state that `publish` was given last.

    Args:
        on_message: Receives the hub's messages in that thread, and an `Abort` if the hub stays unreachable.

    Attributes:
        hub_host: The address at which the first connection has reached the hub.

    Raises:
        AddressError, AuthError: The first connection fails.
    """

    def __init__(
        self, job: Job, invited: Invitation, state: m.NodeState, on_message: Callable[[m.Message], object]
    ) -> None:
        self._job = job
        self._invited = invited
        self._state = state
        self._deliver = on_message
        self._link: Link | None = None
        self._is_ending = threading.Event()
        self._ticked_s = time.monotonic()
        sock = self._dial()
        self.hub_host: str = sock.getpeername()[0]
        self._loop = transport.EventLoop()
        self._attach(sock)
        self._loop.call_every(job.lease_s / 4, self._tick)
        self._thread = threading.Thread(target=self._loop.run, name="paceline-agent", daemon=True)
        self._thread.start()

    def publish(self, state: m.NodeState) -> None:
        self._loop.call_soon(self._publish, state)

    def close(self) -> None:
        """Send what is queued, and disconnect."""
        self._is_ending.set()
        self._loop.stop()
        self._thread.join(ATTEMPT_S)

    def _publish(self, state: m.NodeState) -> None:
        if state != self._state and self._link is not None:
            self._link.send(state)
        self._state = state

    def _dial(self) -> socket.socket:
        return transport.connect_to_server(self._invited.address, self._invited.token, ATTEMPT_S)

    def _attach(self, sock: socket.socket) -> None:
        self._link = self._loop.attach(sock, m.DECODER, self._on_message, self._on_closed)
        self._link.send(self._state)

    def _on_message(self, link: Link, message: m.Message, payload: memoryview | None) -> None:
        if isinstance(message, m.Abort | m.Shutdown):
            self._is_ending.set()
        if not isinstance(message, m.Heartbeat):
            self._deliver(message)

    def _tick(self) -> None:
        """Send a heartbeat, and close a silent link. After a suspend of this process, it gets one more period."""
        now_s = time.monotonic()
        was_awake = now_s - self._ticked_s < self._job.lease_s / 2
        self._ticked_s = now_s
        if (link := self._link) is not None:
            link.send(m.Heartbeat())
            if was_awake and (silent_s := now_s - link.last_received) > self._job.lease_s:
                link.close(TimeoutError(f"it was silent for {silent_s:.1f} s"))

    def _on_closed(self, link: Link, error: Exception | None) -> None:
        self._link = None
        if not self._is_ending.is_set():
            reason = f"the link to the run was lost: {error or 'it closed'}"
            threading.Thread(target=self._reconnect, args=(reason,), name="paceline-redial", daemon=True).start()

    def _reconnect(self, reason: str) -> None:
        try:
            sock = redial(self._dial, reason, self._job.reconnect_s, CLOSED_PORT_S, self._is_ending.is_set)
        except ServerLost as error:
            self._deliver(m.Abort(ServerLost.__name__, error.what, error.fix))
            return
        if sock is not None:
            self._loop.call_soon(self._attach, sock)
