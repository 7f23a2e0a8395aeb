"""An agent's connection to the hub, which it dials again whenever it drops."""

from __future__ import annotations

import logging
import math
import socket
import threading
import time
from collections.abc import Callable

from paceline.comm import transport
from paceline.comm.transport import Link
from paceline.exchange.client.reconnection import ATTEMPT_S, GIVE_UP_FIX, REFUSED_S, UNREACHABLE, Backoff
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.runtime.cluster.invitation import Invitation

logger = logging.getLogger(__name__)

CLOSED_PORT_S = 2 * REFUSED_S
"""A port that refuses connections for so long means that the run has ended. A firewall may do that for a while."""


class HubLink:
    """Served by a thread. It keeps the hub up to date with the state that `publish` was given last.

    Args:
        on_message: Receives the hub's messages in that thread, and an `Abort` if the hub stays unreachable.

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
        sock = transport.connect_to_server(self._invited.address, self._invited.token, ATTEMPT_S)
        self.hub_host = sock.getpeername()[0]
        return sock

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
        logger.warning("%s; reconnecting for up to %g s (reconnect_s)", reason, self._job.reconnect_s)
        backoff = Backoff(self._job.reconnect_s)
        refused_since_s = math.inf
        while time.monotonic() - refused_since_s < CLOSED_PORT_S and backoff.sleep() and not self._is_ending.is_set():
            try:
                sock = self._dial()
            except (*UNREACHABLE, OSError) as error:
                reason = getattr(error, "what", str(error))
                refused_since_s = min(refused_since_s, time.monotonic()) if "ECONNREFUSED" in reason else math.inf
            else:
                logger.info("reconnected to the run")
                self._loop.call_soon(self._attach, sock)
                return
        self._deliver(m.Abort("ServerLost", f"this machine could not reconnect: {reason}", GIVE_UP_FIX))
