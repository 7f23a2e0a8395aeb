"""The server side of a link measurement, for exactly one authenticated peer.

Run as a module, it takes the descriptor of a listening socket as its argument, and reads the token from stdin. It exits
when the peer finishes or stdin closes, so it cannot outlive its parent.
"""

import contextlib
import logging
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable

from paceline.errors import AddressError, AuthError, FrameError, PacelineError, TimedOut
from paceline.links.transport import EventLoop
from paceline.supervisor.lifeline import exit_when_closed

HEAD = struct.Struct("!cIQ")
"""Request header: operation, count, payload size."""
PING = b"P"
SINK = b"S"
END = b"E"
"""Echo `count` single bytes; receive `count` payloads and acknowledge them; finish."""

TOKEN_BYTES = 32
MAX_BYTES = 16_000_000
MAX_COUNT = 1_000_000
IDLE_TIMEOUT_S = 30.0
OWN_LIMIT_S = 120.0
REFUSED_PERIOD_S = 0.2


def await_peer(
    listener: socket.socket, token: bytes, limit_s: float, refused: Callable[[AuthError], object]
) -> socket.socket:
    """Return the first authenticated connection and close the listener. Raises TimedOut after `limit_s`."""
    found: list[socket.socket] = []
    loop = EventLoop()

    def take(sock: socket.socket) -> None:
        if found:
            sock.close()
            return
        found.append(sock)
        loop.stop()

    def report() -> None:
        while loop.refused:
            refused(loop.refused.popleft())

    loop.listen(listener, token, take)
    loop.call_after(limit_s, loop.stop)
    loop.call_every(REFUSED_PERIOD_S, report)
    try:
        loop.run()
    except BaseException:
        for sock in found:
            sock.close()
        raise
    report()
    if not found:
        raise TimedOut(f"no peer came within {limit_s:g} s", "start `paceline bench --peer` sooner, or raise --for")
    return found[0]


def answer(sock: socket.socket, limit_s: float) -> None:
    """Serve the peer's requests for at most `limit_s`.

    Raises TimedOut for a slow or silent peer, AddressError on disconnect, and FrameError for an invalid request.
    """
    until_s = time.monotonic() + limit_s
    watchdog = threading.Timer(limit_s, _shut, (sock,))
    watchdog.daemon = True
    watchdog.start()
    try:
        sock.setblocking(True)
        sock.settimeout(IDLE_TIMEOUT_S)
        _serve(sock, memoryview(bytearray(MAX_BYTES)))
    except TimeoutError:
        raise TimedOut(f"the peer was silent for {IDLE_TIMEOUT_S:g} s", "check its host and the network") from None
    except (EOFError, OSError) as error:
        if time.monotonic() >= until_s:
            raise TimedOut(f"the peer was not done within {limit_s:g} s", "raise --for") from None
        raise AddressError(f"the peer disconnected: {error}", "check its output, then restart both") from None
    finally:
        watchdog.cancel()
        sock.close()


def recv_exact(sock: socket.socket, view: memoryview) -> None:
    got = 0
    while got < len(view):
        count = sock.recv_into(view[got:])
        if not count:
            raise EOFError("it closed the link")
        got += count


def _serve(sock: socket.socket, buffer: memoryview) -> None:
    head = memoryview(bytearray(HEAD.size))
    byte = memoryview(bytearray(1))
    while True:
        recv_exact(sock, head)
        operation, count, size = HEAD.unpack(head)
        if operation == END:
            return
        if operation not in (PING, SINK) or count > MAX_COUNT or size > MAX_BYTES:
            raise FrameError(f"the peer asked for {operation!r}, {count} times {size} bytes", "use the same paceline")
        if operation == PING:
            for _ in range(count):
                recv_exact(sock, byte)
                sock.sendall(byte)
        else:
            payload = buffer[:size]
            for _ in range(count):
                recv_exact(sock, payload)
            sock.sendall(byte)


def _shut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):  # it may have ended by itself
        sock.shutdown(socket.SHUT_RDWR)


def main(listener: socket.socket) -> int:
    token = os.read(0, TOKEN_BYTES)
    exit_when_closed()
    try:
        answer(await_peer(listener, token, OWN_LIMIT_S, lambda _error: None), OWN_LIMIT_S)
    except PacelineError as error:
        logging.getLogger("paceline.plan.measure").error("%s", error)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main(socket.socket(fileno=int(sys.argv[1]))))
