"""Carry many connections, and the messages of `Control`, over the two pipes of one ssh session."""

import contextlib
import enum
import itertools
import math
import os
import selectors
import socket
import struct
import time
from collections.abc import Callable, Collection

import msgspec

from paceline.launching.ssh.messages import Control
from paceline.links.transport.address import tune
from paceline.links.transport.distant import BURST_BYTES, KEEP_WARM_PERIOD_S, KEEP_WARM_S

HEADER = struct.Struct("!BII")
"""A frame's kind, its stream, and the length of its payload."""

CHUNK_BYTES = 64 << 10
"""The largest payload of data. Streams take turns in chunks, so a heartbeat never waits for a whole tensor."""

MAX_PAYLOAD_BYTES = 1 << 20

WINDOW_BYTES = 4 << 20
"""What a stream may send before the other end has passed it on. A slow reader thus holds up only its own stream."""

CREDIT = struct.Struct("!I")
CREDIT_BYTES = 256 << 10

MAX_STREAMS = 512
"""Every user of a host can connect to the agent's port."""

HEARTBEAT_S = 1.0

QUESTION = b"?"
"""The payload of `OPEN` for a stream that does not lead to the run."""

_CONTROL = msgspec.msgpack.Decoder(Control)


class Kind(enum.IntEnum):
    HEARTBEAT = 0
    CONTROL = 1
    OPEN = 2
    DATA = 3
    CREDIT = 4
    END = 5
    """The sender has no more data for this stream."""


class Dropped(Exception):
    """The session has ended, fallen silent or sent nonsense. The argument says which."""


class _Stream:
    """One connection. `sock` is its end on this machine."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.unwritten = bytearray()
        self.credit_bytes = WINDOW_BYTES
        self.owed_bytes = 0
        self.has_sent_end = False
        self.has_received_end = False
        sock.setblocking(False)
        with contextlib.suppress(OSError):  # The first read notices a connection that was reset.
            tune(sock)


class Tunnel:
    """One end of a session. Call `poll` in a loop, and finally `close`. Only one thread may use it.

    Args:
        reader: The descriptor on which the other end's frames arrive. The tunnel owns it.
        writer: The descriptor for this end's frames, which it owns too.
        silence_s: The session counts as dropped once nothing has arrived for so long.
        connect: Opens the connection for a stream that the other end has added. It may raise OSError.
        connect_question: The same, for a stream that carries a question to the first machine itself.

    Attributes:
        heard_s: When something arrived last.
    """

    def __init__(
        self,
        reader: int,
        writer: int,
        silence_s: float,
        connect: Callable[[], socket.socket] | None = None,
        connect_question: Callable[[], socket.socket] | None = None,
    ) -> None:
        self.heard_s = time.monotonic()
        self.silence_s = silence_s
        self._reader = reader
        self._writer = writer
        self._connect = connect
        self._connect_question = connect_question
        self._streams: dict[int, _Stream] = {}
        self._numbers = itertools.count(1)
        self._incoming = bytearray()
        self._outgoing = bytearray()
        self._sent_s = -math.inf
        self._burst_s = -math.inf
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)

    def add(self, sock: socket.socket, is_question: bool = False) -> None:
        """Carry a new connection to the other end. The tunnel then owns the socket."""
        if len(self._streams) >= MAX_STREAMS:
            sock.close()
            return
        number = next(self._numbers)
        self._streams[number] = _Stream(sock)
        self._queue(Kind.OPEN, number, QUESTION if is_question else b"")

    def send(self, message: Control) -> None:
        self._queue(Kind.CONTROL, 0, msgspec.msgpack.encode(message))

    @property
    def has_room(self) -> bool:
        """Whether little enough is waiting for the session to send more."""
        return len(self._outgoing) < CHUNK_BYTES

    def poll(self, others: Collection[int] = ()) -> list[Control]:
        """Move what is ready, and return the messages that have arrived. Raises Dropped.

        It waits for at most `KEEP_WARM_PERIOD_S`, and only until one of the `others` is readable.
        """
        self._send_heartbeat()
        self._flush()
        ready = self._wait(others)
        for number, stream in self._streams.items():
            if ready.get(stream.sock.fileno(), 0) & selectors.EVENT_READ:
                self._read_stream(number, stream)
        messages = []
        if ready.get(self._reader, 0) & selectors.EVENT_READ:
            messages = self._receive()
        elif time.monotonic() - self.heard_s > self.silence_s:
            raise Dropped(f"it was silent for {self.silence_s:g} s")
        for number, stream in list(self._streams.items()):
            self._write_stream(number, stream)
        return messages

    def close(self) -> None:
        """Close the session's descriptors and all connections."""
        for stream in self._streams.values():
            stream.sock.close()
        self._streams.clear()
        os.close(self._reader)
        os.close(self._writer)

    def _wait(self, others: Collection[int]) -> dict[int, int]:
        """Return the events of each descriptor that is ready."""
        with selectors.PollSelector() as selector:
            for descriptor in (self._reader, *others):
                selector.register(descriptor, selectors.EVENT_READ)
            if self._outgoing:
                selector.register(self._writer, selectors.EVENT_WRITE)
            for stream in self._streams.values():
                events = selectors.EVENT_WRITE if stream.unwritten else 0
                if self.has_room and stream.credit_bytes and not stream.has_sent_end:
                    events |= selectors.EVENT_READ
                if events:
                    selector.register(stream.sock, events)
            return {key.fd: events for key, events in selector.select(KEEP_WARM_PERIOD_S)}

    # The session ------------------------------------------------------------------------------------------------------

    def _queue(self, kind: Kind, number: int, payload: bytes = b"") -> None:
        self._outgoing += HEADER.pack(kind, number, len(payload))
        self._outgoing += payload

    def _send_heartbeat(self) -> None:
        """After a burst, heartbeats also keep ssh's TCP connection warm, as `links/transport/distant.py` explains."""
        now_s = time.monotonic()
        is_warm = now_s - self._burst_s < KEEP_WARM_S
        period_s = KEEP_WARM_PERIOD_S / 2 if is_warm else min(HEARTBEAT_S, self.silence_s / 4)
        if not self._outgoing and now_s - self._sent_s > period_s:
            self._queue(Kind.HEARTBEAT, 0)

    def _flush(self) -> None:
        if not self._outgoing:
            return
        try:
            count = os.write(self._writer, self._outgoing)
        except BlockingIOError:
            return
        except OSError:
            count = len(self._outgoing)  # The reader delivers the other end's last messages, and then reports the end.
        del self._outgoing[:count]
        self._sent_s = time.monotonic()
        if count >= BURST_BYTES:
            self._burst_s = self._sent_s

    def _receive(self) -> list[Control]:
        try:
            data = os.read(self._reader, MAX_PAYLOAD_BYTES)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        if not data:
            raise Dropped("it was closed")
        self.heard_s = time.monotonic()
        self._incoming += data
        messages = []
        while len(self._incoming) >= HEADER.size:
            kind, number, length = HEADER.unpack_from(self._incoming)
            if kind > max(Kind) or length > MAX_PAYLOAD_BYTES:
                raise Dropped("another program has written to it")
            end = HEADER.size + length
            if len(self._incoming) < end:
                break
            payload = self._incoming[HEADER.size : end]
            del self._incoming[:end]
            try:
                if kind == Kind.CONTROL:
                    messages.append(_CONTROL.decode(payload))
                else:
                    self._on_frame(kind, number, payload)
            except msgspec.DecodeError, struct.error:
                raise Dropped("it has carried a damaged message") from None
        return messages

    def _on_frame(self, kind: int, number: int, payload: bytearray) -> None:
        stream = self._streams.get(number)
        if stream is None:
            if kind == Kind.OPEN:
                self._open(number, self._connect_question if payload == QUESTION else self._connect)
        elif kind == Kind.DATA:
            stream.unwritten += payload
            if len(stream.unwritten) > WINDOW_BYTES:
                raise Dropped("it has carried more than was asked for")
        elif kind == Kind.CREDIT:
            stream.credit_bytes += CREDIT.unpack(payload)[0]
        elif kind == Kind.END:
            stream.has_received_end = True

    def _open(self, number: int, connect: Callable[[], socket.socket] | None) -> None:
        if connect is not None and len(self._streams) < MAX_STREAMS:
            with contextlib.suppress(OSError):
                self._streams[number] = _Stream(connect())
        if number not in self._streams:
            self._queue(Kind.END, number)

    # The connections --------------------------------------------------------------------------------------------------

    def _read_stream(self, number: int, stream: _Stream) -> None:
        try:
            data = stream.sock.recv(min(CHUNK_BYTES, stream.credit_bytes))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        stream.credit_bytes -= len(data)
        stream.has_sent_end = not data
        self._queue(Kind.DATA if data else Kind.END, number, data)

    def _write_stream(self, number: int, stream: _Stream) -> None:
        if stream.unwritten:
            try:
                count = stream.sock.send(stream.unwritten)
            except BlockingIOError:
                return
            except (
                OSError
            ):  # The process has gone, but its last bytes may still be on their way in the other direction.
                count = len(stream.unwritten)
            del stream.unwritten[:count]
            stream.owed_bytes += count
        if stream.owed_bytes >= CREDIT_BYTES:
            self._queue(Kind.CREDIT, number, CREDIT.pack(stream.owed_bytes))
            stream.owed_bytes = 0
        if stream.has_received_end and not stream.unwritten:
            if stream.has_sent_end:
                self._streams.pop(number).sock.close()
            else:
                with contextlib.suppress(OSError):
                    stream.sock.shutdown(socket.SHUT_WR)
