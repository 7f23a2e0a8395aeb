"""Run the TLS and token handshakes of an accepted connection without blocking the event loop."""

import contextlib
import selectors
import socket
import ssl
from collections.abc import Callable, Generator

from paceline.errors import AuthError
from paceline.links.transport.address import peer_name
from paceline.links.transport.auth import ServerHandshake
from paceline.links.transport.link import LoopServices
from paceline.links.transport.tls import TlsSocket


class PendingConnection:
    """A connection that has `timeout_s` to authenticate. `certificate` is the digest of the listener's, for TLS."""

    def __init__(
        self,
        loop: LoopServices,
        sock: socket.socket,
        token: bytes,
        on_peer: Callable[[socket.socket], object],
        timeout_s: float,
        certificate: bytes = b"",
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._name = peer_name(sock)
        self._on_peer = on_peer
        self._timeout_s = timeout_s
        self._settled = False
        self._handshake = self._authenticate(token, certificate)
        sock.setblocking(False)
        loop.register(sock, selectors.EVENT_READ, self._ready)
        loop.call_after(timeout_s, self._expire)
        self._ready()

    def _authenticate(self, token: bytes, certificate: bytes) -> Generator[None]:
        """Yield whenever input is needed. Raises AuthError, or OSError or EOFError if the peer disconnects."""
        if isinstance(self._sock, TlsSocket):
            yield from self._encrypt(self._sock)
        side = ServerHandshake(token, self._name, certificate)
        self._sock.send(side.greeting)
        reply = None
        while reply is None:
            if not (data := (yield from self._when_ready(lambda: self._sock.recv(side.missing)))):
                raise EOFError
            reply = side.feed(data)
        self._sock.send(reply)

    def _encrypt(self, sock: TlsSocket) -> Generator[None]:
        if not (yield from self._when_ready(sock.begins_with_tls)):
            sock.refuse()
            raise AuthError(f"{self._name} connected without TLS", 'use the address "tls:HOST:PORT"')
        try:
            yield from self._when_ready(sock.do_handshake)
        except ssl.SSLError as error:
            what = f"{self._name} aborted the TLS handshake: {error.reason}"
            raise AuthError(what, "TLS 1.3 requires OpenSSL 1.1.1 or later") from None

    def _when_ready[Result](self, call: Callable[[], Result]) -> Generator[None, None, Result]:
        """Retry a non-blocking call until enough input has arrived."""
        while True:
            try:
                return call()
            except BlockingIOError, ssl.SSLWantReadError:
                yield

    def _ready(self, _mask: int = 0) -> None:
        try:
            next(self._handshake)
        except StopIteration:
            self._accept()
        except AuthError as error:
            self._refuse(error)
        except EOFError, OSError:
            self._drop()

    def _accept(self) -> None:
        self._settled = True
        self._loop.unregister(self._sock)
        try:
            self._on_peer(self._sock)
        except Exception as error:
            with contextlib.suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)
            self._loop.on_error(error, None)

    def _expire(self) -> None:
        if not self._settled:
            what = f"{self._name} did not prove within {self._timeout_s:g} s that it knows the job token"
            self._refuse(AuthError(what, "is it a paceline process, and its host awake?"))

    def _refuse(self, error: AuthError) -> None:
        self._loop.refused.append(error)
        self._drop()

    def _drop(self) -> None:
        self._settled = True
        self._loop.unregister(self._sock)
        self._sock.close()
