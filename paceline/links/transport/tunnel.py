"""One end of a connection whose frames travel by other means, so that the connection never drops."""

import socket
from collections.abc import Callable

import msgspec

from paceline.links.transport.event_loop import EventLoop
from paceline.links.transport.link import Link, TunnelSocket

_RAW = msgspec.msgpack.Decoder(msgspec.Raw)
_FRAME = msgspec.msgpack.Decoder(tuple[msgspec.Raw, memoryview])


class Tunnel:
    """Offers `socket` to code that expects an authenticated connection. Use the methods in the loop's thread.

    Args:
        loop: The loop that serves the tunnel's side of the socket.
        forward: Carries a frame to the other end's `deliver`. Empty bytes mean that `socket` was closed.
    """

    def __init__(self, loop: EventLoop, forward: Callable[[bytes], object]) -> None:
        outer, inner = socket.socketpair()
        self.socket = TunnelSocket(fileno=outer.detach())

        def on_frame(_: Link, message: msgspec.Raw, payload: memoryview | None) -> None:
            forward(msgspec.msgpack.encode((message, payload or b"")))

        def on_closed(*_: object) -> None:
            forward(b"")

        self._link = loop.attach(inner, _RAW, on_frame, on_closed, on_drained=self._close_if_ended)
        self._has_ended = False

    def deliver(self, frame: bytes) -> None:
        """Pass on what the other end has forwarded."""
        if frame:
            message, payload = _FRAME.decode(frame)
            self._link.send(message, [payload])
        else:
            self._has_ended = True
            self._close_if_ended(self._link)

    def _close_if_ended(self, link: Link) -> None:
        if self._has_ended and not link.pending_bytes:
            link.close()
