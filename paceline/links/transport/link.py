"""Send and receive frames on one authenticated socket, with priorities and an optional bandwidth limit."""

import heapq
import math
import selectors
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Protocol

import msgspec

from paceline.errors import AuthError
from paceline.links.transport import distant
from paceline.links.transport.frames import DISTANT, KEEP_WARM_FRAME, MAX_META_BYTES, Allocate, FrameReader, encode_head
from paceline.links.transport.tls import TlsSocket

TURN_BYTES = 4 << 20
"""How much one link may read or write before other links get their turn."""

CREDIT_BYTES = 8 << 20
"""Above this backlog, prioritized frames are deferred so that more urgent ones can overtake them."""

LOW_WATER_BYTES = 256 << 10
TLS_READAHEAD_BYTES = 32 << 10
"""TLS may already have buffered this much, so the low-water mark must not wait for it."""

MAX_BUFFERS = 512
"""Buffers handed to the kernel at once."""

_encode = msgspec.msgpack.Encoder().encode


PACED_BYTES = 64 << 10
"""The burst size of a throttled link."""

CATCH_UP_S = 0.02
"""A throttled link makes up for waking this late, which preserves its average bandwidth."""


class LoopServices(Protocol):
    """The members of `EventLoop` that its connections use."""

    on_error: Callable[[Exception, Link | None], object]
    refused: deque[AuthError]

    def register(self, sock: socket.socket, events: int, handler: Callable[[int], None]) -> None: ...
    def modify(self, sock: socket.socket, events: int, handler: Callable[[int], None]) -> None: ...
    def unregister(self, sock: socket.socket) -> None: ...
    def call_soon(self, call: Callable[..., object], *args: Any) -> None: ...
    def call_after(self, delay_s: float, call: Callable[..., object]) -> None: ...
    def keep_links_warm(self) -> None: ...
    def close_lingering(self, sock: socket.socket) -> None: ...


class TunnelSocket(socket.socket):
    """The end of a `Tunnel`. Whoever carries its frames detects a lost peer, so its silence means nothing."""


class Throttle:
    """A token bucket that limits sending to `bits_per_s`."""

    def __init__(self, bits_per_s: float) -> None:
        self._bytes_per_s = bits_per_s / 8
        self._free_s = time.monotonic()

    def wait_s(self) -> float:
        return self._free_s - time.monotonic()

    def sent(self, nbytes: int, waited: bool) -> None:
        """Account for sent bytes. `waited` means that the throttle had delayed them."""
        burst_s = PACED_BYTES / self._bytes_per_s
        earliest_s = time.monotonic() - (max(burst_s, CATCH_UP_S) if waited else burst_s)
        self._free_s = max(self._free_s, earliest_s) + nbytes / self._bytes_per_s


class Link:
    """A non-blocking connection, to be used only from the loop's thread. Payloads must not change until they are sent.

    An exception in a handler closes the link. After a failed send, the link delivers the frames that the peer has
    already sent, and then closes with the send error.

    `peer` is free for the owner's use. `last_received` is a `time.monotonic` value. A link that `is_tunnelled` needs
    no heartbeats.
    """

    def __init__(
        self,
        loop: LoopServices,
        sock: socket.socket,
        decoder: msgspec.msgpack.Decoder[Any],
        on_message: Callable[[Link, Any, memoryview | None], None],
        on_closed: Callable[[Link, Exception | None], None],
        allocate: Allocate | None = None,
        on_drained: Callable[[Link], None] | None = None,
        bits_per_s: float = 0.0,
        max_meta_bytes: int = MAX_META_BYTES,
    ) -> None:
        sock.setblocking(False)
        self.peer: Any = None
        self.bytes_in = 0
        self.bytes_out = 0
        self.pending_bytes = 0
        self.last_received = time.monotonic()
        self.is_tunnelled = isinstance(sock, TunnelSocket)
        self.closed = False
        self._loop = loop
        self._sock = sock
        self._reader: FrameReader | None = FrameReader(decoder, allocate, max_meta_bytes)
        self._on_message = on_message
        self._on_closed = on_closed
        self._on_drained = on_drained
        self._queue: deque[memoryview] = deque()
        self._deferred: list[tuple[int, int, list[memoryview], int]] = []
        self._count = 0
        self.pace(bits_per_s)
        self._waits_to_write = False
        self._waits_for_pace = self._backlogged = False
        self._failure: OSError | None = None
        self._is_tcp = sock.family != socket.AF_UNIX
        self._tls_pending: Callable[[], int] = sock.pending if isinstance(sock, TlsSocket) else int
        self._low_water = 1
        self._flags = DISTANT if distant.is_distant(sock) else 0
        self._is_peer_distant = False
        self._needs_warming = False
        self._checked_bytes_out = 0
        self._warm_until_s = -math.inf
        loop.register(sock, selectors.EVENT_READ, self._ready)
        self._poll_tls_buffer()

    def send(self, message: Any, payload: Sequence[Any] = (), priority: int | None = None) -> None:
        """Send a message with a payload, or a list of messages. A closed link ignores the call.

        Frames without a priority keep their order. Under a backlog, the others wait and are sent lowest value first.
        """
        if self.closed or self._failure is not None:
            return
        views = [view.cast("B") for part in payload if (view := memoryview(part)).nbytes]
        payload_bytes = sum([view.nbytes for view in views])
        head = encode_head(_encode(message), payload_bytes, self._flags)
        frame = [memoryview(head), *views]
        if priority is not None and (self._deferred or self.pending_bytes >= self._credit_bytes):
            self._count += 1
            heapq.heappush(self._deferred, (priority, self._count, frame, len(head) + payload_bytes))
            return
        self._queue.extend(frame)
        self.pending_bytes += len(head) + payload_bytes
        if not self._waits_to_write and not self._waits_for_pace:
            self._write()

    def pace(self, bits_per_s: float) -> None:
        """Set the bandwidth limit. 0 means unlimited."""
        self._pace = Throttle(bits_per_s) if bits_per_s else None
        self._credit_bytes = CREDIT_BYTES if self._pace is None else PACED_BYTES

    def push_on(self) -> None:
        """Resume a blocked write while the loop's thread is busy in `run_blocking`."""
        if self._waits_to_write:
            self._write()

    def keep_warm(self) -> None:
        """Send a keep-warm frame if this link is distant and recently sent a burst. The loop calls it every period."""
        if self.closed or self._failure is not None or not self._needs_warming:
            return
        now_s = time.monotonic()
        if self.bytes_out - self._checked_bytes_out >= distant.BURST_BYTES:
            self._warm_until_s = now_s + distant.KEEP_WARM_S
        self._checked_bytes_out = self.bytes_out
        if now_s < self._warm_until_s and not self._queue:
            self._queue.append(memoryview(KEEP_WARM_FRAME))
            self.pending_bytes += len(KEEP_WARM_FRAME)
            # Owners time their own messages with `on_drained`.
            self._write(reports_drained=False)

    @property
    def must_linger(self) -> bool:
        """Whether the link is open, and keep-warm frames may be on their way to it."""
        return self._is_peer_distant and not self.closed and time.monotonic() - self.last_received < distant.QUIET_S

    def close(self, error: Exception | None = None) -> None:
        """Close the link and drop its queued frames."""
        if self.closed:
            return
        must_linger = error is None and self.must_linger
        sock = self.detach()
        if must_linger:
            self._loop.close_lingering(sock)
        else:
            sock.close()
        try:
            self._on_closed(self, error)
        except Exception as raised:
            self._loop.on_error(raised, None)

    def detach(self) -> socket.socket:
        """Stop using the socket and return it. The peer notices nothing until the caller closes it."""
        self._loop.unregister(self._sock)
        self.abandon()
        return self._sock

    def abandon(self) -> None:
        """Mark the link as closed, without closing the socket or calling `on_closed`."""
        self.closed = True
        self._reader = None  # A timer may keep the link, but must not keep its buffers and an unfinished payload.
        self._clear()

    def _clear(self) -> None:
        self._queue.clear()
        self._deferred.clear()
        self.pending_bytes = 0

    def _ready(self, mask: int) -> None:
        if mask & selectors.EVENT_WRITE:
            self._write()
        if mask & selectors.EVENT_READ and not self.closed:
            self._read()
        if self._failure is not None and not self.closed:
            self._loop.call_soon(self._ready, selectors.EVENT_READ)

    def _read(self) -> None:
        turn_bytes = 0
        while turn_bytes < TURN_BYTES and (reader := self._reader):
            try:
                buffer = reader.buffer()
                count = self._sock.recv_into(buffer)
                if count == 0:
                    reader.close()
                frames = reader.received(count)
            except BlockingIOError:
                if self._failure is not None:
                    self.close(self._failure)
                return
            except Exception as error:
                self.close(error)
                return
            if count == 0:
                self.close(self._failure)
                return
            turn_bytes += count
            self.bytes_in += count
            self.last_received = time.monotonic()
            if reader.is_distant and not self._is_peer_distant:
                self._on_peer_distant()
            for message, payload in frames:
                if self.closed:
                    return
                try:
                    self._on_message(self, message, payload)
                except Exception as error:
                    self._on_handler_error(error)
            self._set_low_water()
            if count < len(buffer) and self._failure is None:
                return
        self._poll_tls_buffer()

    def _on_peer_distant(self) -> None:
        self._is_peer_distant = True
        # Next to a relay, this end measures a short round trip, but only its frames can keep the far leg warm.
        is_next_to_relay = not self._flags
        self._flags = DISTANT
        self._needs_warming = is_next_to_relay or not distant.uses_bbr(self._sock)
        if self._needs_warming:
            self._loop.keep_links_warm()

    def _poll_tls_buffer(self) -> None:
        """Schedule another read if TLS has buffered data, which `select` does not report."""
        if not self.closed and self._tls_pending():
            self._loop.call_soon(self._ready, selectors.EVENT_READ)

    def _set_low_water(self) -> None:
        """During a large TCP payload, wake up once per `LOW_WATER_BYTES` instead of once per segment."""
        if self._reader is None:  # A handler has closed the link.
            return
        awaited_bytes = min(LOW_WATER_BYTES, self._reader.missing - TLS_READAHEAD_BYTES)
        is_large = self._is_tcp and awaited_bytes >= TLS_READAHEAD_BYTES
        # Linux also wakes a reader whose buffer is full. macOS would wait for a mark that the sender cannot reach.
        wanted = awaited_bytes if is_large and sys.platform == "linux" else 1
        if wanted != self._low_water:
            self._low_water = wanted
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)

    def _write(self, reports_drained: bool = True) -> None:
        turn_bytes = 0
        while self._queue and turn_bytes < TURN_BYTES:
            if self._pace is not None and self._pace.wait_s() > 0:
                if not self._waits_for_pace:
                    self._waits_for_pace = self._backlogged = True
                    self._wait_to_write(False)
                    self._loop.call_after(self._pace.wait_s(), self._on_pace)
                return
            try:
                count = self._sock.sendmsg(self._batch())
            except BlockingIOError:
                break
            except OSError as error:
                self._fail(error)
                return
            turn_bytes += count
            self.bytes_out += count
            if self._pace is not None:
                self._pace.sent(count, self._backlogged)
            self.pending_bytes -= count
            if self.pending_bytes:
                self._consume(count)
            else:
                self._queue.clear()
            while self._deferred and self.pending_bytes < self._credit_bytes:
                _, _, frame, nbytes = heapq.heappop(self._deferred)
                self._queue.extend(frame)
                self.pending_bytes += nbytes
        self._wait_to_write(bool(self._queue))
        self._backlogged = self._backlogged and bool(self._queue)
        if reports_drained and not self._queue and self._on_drained is not None:
            try:
                self._on_drained(self)
            except Exception as error:
                self._on_handler_error(error)

    def _on_pace(self) -> None:
        self._waits_for_pace = False
        if not self.closed:
            self._write()

    def _batch(self) -> Iterable[memoryview]:
        """The head of the queue, as much as one turn may send."""
        turn_bytes = TURN_BYTES if self._pace is None else PACED_BYTES
        if self.pending_bytes <= turn_bytes and len(self._queue) <= MAX_BUFFERS:
            return self._queue
        batch = []
        remaining = turn_bytes
        for view in islice(self._queue, MAX_BUFFERS):
            batch.append(view[:remaining])
            remaining -= view.nbytes
            if remaining <= 0:
                break
        return batch

    def _consume(self, count: int) -> None:
        while count:
            first = self._queue.popleft()
            if count < first.nbytes:
                self._queue.appendleft(first[count:])
                return
            count -= first.nbytes

    def _wait_to_write(self, waits: bool) -> None:
        if waits != self._waits_to_write:
            self._waits_to_write = waits
            self._loop.modify(self._sock, selectors.EVENT_READ | (selectors.EVENT_WRITE if waits else 0), self._ready)

    def _fail(self, error: OSError) -> None:
        """Handle a failed send: read the peer's remaining frames, then close."""
        self._failure = error.with_traceback(None)  # a traceback would keep the payloads alive
        self._clear()
        self._wait_to_write(False)
        self._loop.call_soon(self._ready, selectors.EVENT_READ)

    def _on_handler_error(self, error: Exception) -> None:
        self._loop.on_error(error, self)
        self.close(error)
