"""A blocking request and reply on a socket that is not yet attached to an event loop."""

import contextlib
import socket
import time
from collections.abc import Iterator
from typing import Any

import msgspec

from paceline.errors import FrameError, TimedOut
from paceline.links.transport.frames import HEADER, SCRATCH_BYTES, FrameReader, encode_head

_encode = msgspec.msgpack.Encoder().encode


def ask(
    sock: socket.socket,
    message: Any,
    decoder: msgspec.msgpack.Decoder[Any],
    answers: tuple[type, ...],
    timeout_s: float,
) -> Any:
    """Send a message and return the first reply with a type in `answers`. Raises TimedOut or FrameError."""
    send_request(sock, message, timeout_s)
    return await_reply(sock, decoder, answers, timeout_s)


def send_request(sock: socket.socket, message: Any, timeout_s: float) -> None:
    """Do the first half of `ask`, so that several requests can be under way."""
    with _socket_errors(timeout_s):
        sock.settimeout(timeout_s)
        sock.sendall(encode_head(_encode(message), 0))


def await_reply(
    sock: socket.socket, decoder: msgspec.msgpack.Decoder[Any], answers: tuple[type, ...], timeout_s: float
) -> Any:
    """Do the second half of `ask`."""
    deadline_s = time.monotonic() + timeout_s
    with _socket_errors(timeout_s):
        while not isinstance(answer := _receive(sock, decoder, deadline_s), answers):
            pass
    return answer


@contextlib.contextmanager
def _socket_errors(timeout_s: float) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise TimedOut(f"no answer within {timeout_s:g} s", "is the run's server overloaded, or suspended?") from None
    except OSError as error:
        raise FrameError(f"the connection failed: {error.strerror or error}", "see the peer's log") from None


def _receive(sock: socket.socket, decoder: msgspec.msgpack.Decoder[Any], deadline_s: float) -> Any:
    """Read exactly one frame, leaving later bytes in the socket."""
    reader = FrameReader(decoder)
    missing = HEADER.size
    header = b""
    while True:
        sock.settimeout(max(0.001, deadline_s - time.monotonic()))
        data = sock.recv(min(missing, SCRATCH_BYTES // 2))
        if not data:
            raise FrameError("the other side closed the connection", "see its log")
        missing -= len(data)
        if len(header) < HEADER.size:
            header += data
            missing += HEADER.unpack(header)[2] if not missing else 0
        buffer = reader.buffer()[: len(data)]
        buffer[:] = data
        if frames := reader.received(len(data)):
            return frames[0][0]
