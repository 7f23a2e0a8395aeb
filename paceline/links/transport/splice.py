"""Copy bytes in both directions between two sockets, with bounded memory."""

import contextlib
import functools
import selectors
import socket
from collections.abc import Callable

from paceline.links.transport.link import LoopServices
from paceline.links.transport.tls import TlsSocket

BUFFER_BYTES = 512 << 10
"""What one direction holds at most, and copies before other sockets get their turn."""

LINGER_S = 60.0
"""How long one end may stay open after the other has closed."""


class _Direction:
    """The bytes on their way from `source` to `target`. It reads again only when all of them have been sent."""

    def __init__(self, source: socket.socket, target: socket.socket, first: bytes) -> None:
        self.source = source
        self.target = target
        self.unsent = memoryview(first)
        self.has_ended = False
        self._buffer = memoryview(bytearray(BUFFER_BYTES))

    @property
    def wants_input(self) -> bool:
        return not (self.unsent or self.has_ended)

    def read(self) -> int:
        """Fill the buffer, or pass on the end of the stream. Return the number of bytes read."""
        try:
            count = self.source.recv_into(self._buffer)
        except BlockingIOError:
            return 0
        except OSError:
            count = 0
        if not count:
            self.has_ended = True
            with contextlib.suppress(OSError):  # `SSLSocket.shutdown` would also end TLS for the other direction.
                socket.socket.shutdown(self.target, socket.SHUT_WR)
        self.unsent = self._buffer[:count]
        return count

    def write(self) -> None:
        try:
            self.unsent = self.unsent[self.target.sendmsg([self.unsent]) :]
        except BlockingIOError:
            pass
        except OSError:  # The target is gone, but its last bytes may still be on their way in the other direction.
            self.unsent = self.unsent[:0]


class Splice:
    """Joins two non-blocking sockets on an event loop. A slow reader slows down the writer, as on one connection.

    Args:
        loop: The loop whose thread calls the constructor.
        one: A socket that the splice now owns.
        other: The same for the other end.
        first: Bytes that both ends receive before anything else.
        on_closed: Is called once, when both sockets are closed.

    Attributes:
        copied_bytes: The total of both directions.
    """

    def __init__(
        self,
        loop: LoopServices,
        one: socket.socket,
        other: socket.socket,
        first: bytes,
        on_closed: Callable[[Splice], object],
    ) -> None:
        self.copied_bytes = 0
        self._loop = loop
        self._on_closed = on_closed
        self._directions = [_Direction(one, other, first), _Direction(other, one, first)]
        self._events = {one: 0, other: 0}
        self._handlers = {sock: functools.partial(self._ready, sock) for sock in self._events}
        self._watch()

    def close(self) -> None:
        """Close both sockets, and drop what has not been sent."""
        if self._directions:
            self._directions = []
            for sock in self._events:
                self._set_events(sock, 0)
                sock.close()
            self._on_closed(self)

    def _ready(self, sock: socket.socket, mask: int) -> None:
        for direction in self._directions:
            if direction.source is sock and mask & selectors.EVENT_READ and direction.wants_input:
                self.copied_bytes += direction.read()
                if direction.has_ended:
                    self._loop.call_after(LINGER_S, self.close)
            if direction.unsent:
                direction.write()
        if all(direction.has_ended for direction in self._directions):
            self.close()
        else:
            self._watch()

    def _watch(self) -> None:
        for outgoing, incoming in zip(self._directions, reversed(self._directions), strict=True):
            sock = outgoing.source
            reads = outgoing.wants_input
            self._set_events(sock, reads * selectors.EVENT_READ | bool(incoming.unsent) * selectors.EVENT_WRITE)
            if reads and isinstance(sock, TlsSocket) and sock.pending():  # `select` does not report these bytes.
                self._loop.call_soon(self._ready, sock, selectors.EVENT_READ)

    def _set_events(self, sock: socket.socket, events: int) -> None:
        before = self._events[sock]
        self._events[sock] = events
        if events and events != before:
            (self._loop.modify if before else self._loop.register)(sock, events, self._handlers[sock])
        elif before and not events:
            self._loop.unregister(sock)
