"""A site's outbound link to the server. A thread keeps it alive while the site computes."""

import contextlib
import queue
import socket
import threading
from collections.abc import Sequence
from typing import Any

from paceline.errors import AddressError, AuthError, FrameError, ModelError, PacelineError, ServerLost, TimedOut
from paceline.federated import messages as m
from paceline.federated.deployment import wire
from paceline.federated.deployment.keys import SiteKey
from paceline.launching.doctor.connection import NEW_KEY, OTHER_ENROLMENT
from paceline.links.transport import EventLoop, Link, ask, connect_to_server
from paceline.links.transport.tls import WRONG_CERTIFICATE


class OtherEnrolment(AuthError):
    """What listens at the server's address has another certificate than the key names."""


class SessionOver(PacelineError):
    """The server no longer runs the session that a site has asked to join."""


class Connection:
    """An admitted link. Its methods raise ServerLost if reconnecting may help, and AuthError if it cannot."""

    def __init__(self, key: SiteKey, session: str | None = None) -> None:
        sock, welcome = handshake(key, session=session)
        self._lease_s = welcome.lease_s
        self.session = welcome.session
        self._inbox: queue.SimpleQueue[tuple[wire.Request, memoryview | None] | Exception] = queue.SimpleQueue()
        self._silence = wire.Silence()
        self._period_s = wire.heartbeat_period_s(self._lease_s)
        self._max_answer_bytes = 0
        self._loop = EventLoop()
        self._link = self._loop.attach(sock, wire.FROM_SERVER, self._on_frame, self._on_closed, wire.allocate)
        self._loop.call_every(self._period_s, self._tick)
        self._thread = threading.Thread(target=self._run, name="paceline-site", daemon=True)
        self._thread.start()

    def receive(self) -> Any:
        """Return the server's next message. This waits only as long as the server's heartbeats arrive."""
        if isinstance(item := self._inbox.get(), Exception):
            raise item
        request, payload = item
        self._max_answer_bytes = request.max_answer_bytes
        return wire.unpack(request.meta_bytes, payload, m.ToSite)

    def answer(self, answers: Sequence[m.Message]) -> None:
        """Send the answers to the last message in the background. Raises ModelError if one is too large."""
        for meta_bytes, payload in map(wire.pack, answers):
            if (nbytes := sum(part.nbytes for part in payload)) > self._max_answer_bytes:
                what = f"this site would send {nbytes:,} bytes, and the server accepts {self._max_answer_bytes:,}"
                raise ModelError(what, "check the model, or raise the server's max_model_bytes")
            self._loop.call_soon(self._link.send, wire.Answer(meta_bytes), payload)
        self._loop.call_soon(self._link.send, wire.Ready())

    def close(self) -> None:
        self._loop.stop()
        self._thread.join(wire.HANDSHAKE_S)

    def _run(self) -> None:
        try:
            self._loop.run()
        except Exception as error:
            self._inbox.put(error)

    def _on_frame(self, link: Link, frame: object, payload: memoryview | None) -> None:
        if isinstance(frame, wire.Refused):
            self._inbox.put(AuthError(frame.what, frame.fix))
        elif isinstance(frame, wire.Request):
            self._inbox.put((frame, payload))
            if frame.final:
                self._loop.call_soon(link.close)

    def _on_closed(self, _link: Link, error: Exception | None) -> None:
        self._inbox.put(ServerLost(f"lost the server: {error or 'it closed the link'}"))

    def _tick(self) -> None:
        wire.send_heartbeat(self._link)
        if self._silence.check(self._link.bytes_in, self._period_s) > self._lease_s:
            self._link.close(TimeoutError(f"no heartbeat for {self._lease_s:g} s"))


def handshake(
    key: SiteKey, version: int = wire.VERSION, session: str | None = None
) -> tuple[socket.socket, wire.Welcome]:
    """Return an admitted socket and the server's greeting. Raises ServerLost, AuthError or SessionOver."""
    sock, reply = _greet(key, wire.Join(version, key.name, key.secret, session))
    if isinstance(reply, wire.Study):
        sock.close()
        raise SessionOver("the server has been restarted")
    return sock, reply


def current_study(key: SiteKey) -> wire.Study:
    """Ask which study is running, without joining it. Raises ServerLost or AuthError."""
    sock, reply = _greet(key, wire.Join(wire.VERSION, key.name, key.secret, session=""))
    sock.close()
    if not isinstance(reply, wire.Study):
        raise ServerLost("the server did not name its study")
    return reply


def _greet(key: SiteKey, join: wire.Join) -> tuple[socket.socket, wire.Welcome | wire.Study]:
    with contextlib.ExitStack() as on_error:
        try:
            sock = on_error.enter_context(connect_to_server(key.server, key.token, wire.HANDSHAKE_S))
            reply = ask(sock, join, wire.FROM_SERVER, (wire.Welcome, wire.Study, wire.Refused), wire.HANDSHAKE_S)
        except (AddressError, AuthError, FrameError, TimedOut) as error:
            if WRONG_CERTIFICATE in error.what:
                raise OtherEnrolment(f"{OTHER_ENROLMENT}: {error.what}", NEW_KEY) from None
            raise ServerLost(error.what) from None  # A server that is busy or restarting also breaks off handshakes.
        if isinstance(reply, wire.Refused):
            raise AuthError(reply.what, reply.fix)
        on_error.pop_all()
    return sock, reply
