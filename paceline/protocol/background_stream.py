"""Large messages between two machines that leave room on the link for the small ones that a step waits for.

A connection keeps its order, so whatever has entered its buffers delays all later messages. The sender therefore
releases a background message in *chunks*, and only as fast as the link carries them. It learns that from the delay of
each chunk, which the receiver reports in a *receipt*. As in LEDBAT (RFC 6817), a delay above the least one is a queue.
"""

import math
from collections import deque
from collections.abc import Iterator

import msgspec

TARGET_QUEUE_S = 0.02
"""The time for which a chunk should wait on the link. It keeps the link busy while the sender's thread is delayed."""

MIN_WINDOW_BYTES = 16 << 10
FIRST_WINDOW_BYTES = 64 << 10
MAX_CHUNK_BYTES = 256 << 10
MIN_CHUNKS_PER_WINDOW = 4
CHUNK_S = 0.008
"""The link's time for one chunk. It counts as a part of the queue, and shorter chunks cost more processor time."""

GAIN = 0.5
"""The share of the window's error that is corrected in a round trip. More would make it swing."""

PACING_GAIN = 1.1
"""Chunks leave at most this many times as fast as the window allows on average, so that they come in no burst."""

PATIENT_ROUND_TRIPS = 10
SEARCH_FACTOR = 1.6
"""After so many round trips without a queue, the window aims for this multiple. A long link would take long to fill."""

RECENT_RECEIPTS = 3
"""The least of so many delays counts, because a busy processor also delays a chunk."""

MEMORY_S = 30.0
"""The least delay is forgotten after at most twice this time, because clocks drift and routes change."""


class Chunk(msgspec.Struct, array_like=True):
    """A part of a message, and the sender's clock when it has left."""

    topic: str
    data: memoryview
    is_last: bool
    sent_s: float


class Receipt(msgspec.Struct, array_like=True):
    """Answers a chunk, with the sender's and the receiver's clock."""

    nbytes: int
    sent_s: float
    arrived_s: float


class RecentMinimum:
    """The least of the values of the last `MEMORY_S` or more."""

    def __init__(self) -> None:
        self._current = math.inf
        self._previous = math.inf
        self._since_s = -math.inf

    def add(self, value: float, now_s: float) -> float:
        """Take a value, and return the minimum."""
        if now_s - self._since_s > MEMORY_S:
            self._previous = self._current
            self._current = math.inf
            self._since_s = now_s
        self._current = min(self._current, value)
        return min(self._current, self._previous)


class BackgroundStream:
    """One end of both directions. Its chunks and receipts must each arrive once and in order.

    The driver transmits `outgoing` after every other call, and again at `due_s`.

    >>> near, far = BackgroundStream(), BackgroundStream()
    >>> near.push("gradients", b"123")
    >>> [far.receive(chunk, now_s=7.0) for chunk in near.outgoing(now_s=0.0)]
    [(Receipt(nbytes=3, sent_s=0.0, arrived_s=7.0), bytearray(b'123'))]
    """

    def __init__(self) -> None:
        self._unsent: deque[tuple[str, memoryview]] = deque()
        self._window_bytes = float(FIRST_WINDOW_BYTES)
        self._flying_bytes = 0
        self._next_chunk_s = -math.inf
        self._is_hurried = False
        self._round_trip_s = 0.0
        self._usual_round_trip_s = TARGET_QUEUE_S
        """A moving average, which includes the queues in both directions."""
        self._queued_s = -math.inf
        """When a chunk was last seen to have waited."""
        self._least_round_trip = RecentMinimum()
        self._least_delay = RecentMinimum()
        self._delays_s = deque[float](maxlen=RECENT_RECEIPTS)
        self._busy_since_s: float | None = None
        """The sender's time up to which `_busy_s` is counted, or None while there is nothing to send."""
        self._busy_s = 0.0
        self._delivered_bytes = 0
        self._parts: list[memoryview] = []

    # Sending ----------------------------------------------------------------------------------------------------------

    def push(self, topic: str, payload: bytes | bytearray | memoryview) -> None:
        """Queue a message. The payload must not change afterwards."""
        self._unsent.append((topic, memoryview(payload)))

    def hurry(self) -> None:
        """Release all queued messages at once, because the machines are waiting for them."""
        self._is_hurried = bool(self._unsent)

    @property
    def due_s(self) -> float | None:
        """When `outgoing` will have the next chunk, or None if that takes a message or a receipt."""
        return self._next_chunk_s if self._unsent and self._flying_bytes < self._window_bytes else None

    def outgoing(self, now_s: float) -> Iterator[Chunk]:
        """Yield the chunks to transmit now."""
        while self._is_hurried or ((due_s := self.due_s) is not None and due_s <= now_s):
            if self._busy_since_s is None:
                self._busy_since_s = now_s + self._round_trip_s  # The first receipt cannot come sooner.
                self._next_chunk_s = now_s
            topic, rest = self._unsent.popleft()
            chunks_per_window = max(MIN_CHUNKS_PER_WINDOW, self._usual_round_trip_s / CHUNK_S)
            size = min(MAX_CHUNK_BYTES, int(self._window_bytes / chunks_per_window))
            data = rest[:size]
            if len(rest) > size:
                self._unsent.appendleft((topic, rest[size:]))
            self._is_hurried &= bool(self._unsent)
            self._flying_bytes += len(data)
            gap_s = self._usual_round_trip_s * len(data) / (PACING_GAIN * self._window_bytes)
            # A timer that fires late may catch up by one chunk.
            self._next_chunk_s = max(min(self._next_chunk_s, now_s), now_s - gap_s) + gap_s
            yield Chunk(topic, data, len(rest) <= size, now_s)

    def on_receipt(self, receipt: Receipt, now_s: float) -> None:
        """Make room for further chunks, and move the window towards the size that causes `TARGET_QUEUE_S`."""
        self._flying_bytes -= receipt.nbytes
        self._round_trip_s = self._least_round_trip.add(now_s - receipt.sent_s, now_s)
        delay_s = receipt.arrived_s - receipt.sent_s  # It includes the offset between the clocks.
        self._delays_s.append(delay_s)
        queue_s = max(0.0, min(self._delays_s) - self._least_delay.add(delay_s, now_s))
        if self._unsent:  # The last chunks of a message say nothing about the window, or have been hurried.
            weight = min(1.0, GAIN * receipt.nbytes / self._window_bytes)
            self._usual_round_trip_s += weight * (now_s - receipt.sent_s - self._usual_round_trip_s)
            factor = (self._round_trip_s + TARGET_QUEUE_S) / max(self._round_trip_s + queue_s, TARGET_QUEUE_S / 4)
            if queue_s > (CHUNK_S + TARGET_QUEUE_S) / 2:
                self._queued_s = now_s
            elif now_s - self._queued_s > PATIENT_ROUND_TRIPS * self._round_trip_s:
                factor = max(factor, SEARCH_FACTOR)
            self._window_bytes = max(MIN_WINDOW_BYTES, self._window_bytes + GAIN * (factor - 1) * receipt.nbytes)

        assert self._busy_since_s is not None
        self._busy_s += max(0.0, now_s - self._busy_since_s)
        self._delivered_bytes += receipt.nbytes
        self._busy_since_s = now_s if self._unsent or self._flying_bytes else None

    def take_s_per_byte(self) -> float:
        """Return the link's time for each byte that it has delivered since the previous call, or 0 without any."""
        s_per_byte = self._busy_s / self._delivered_bytes if self._delivered_bytes else 0.0
        self._busy_s = 0.0
        self._delivered_bytes = 0
        return s_per_byte

    # Receiving --------------------------------------------------------------------------------------------------------

    def receive(self, chunk: Chunk, now_s: float) -> tuple[Receipt, bytearray | None]:
        """Return a chunk's receipt, and the payload of the message that it completes, if any."""
        receipt = Receipt(len(chunk.data), chunk.sent_s, now_s)
        self._parts.append(chunk.data)
        if not chunk.is_last:
            return receipt, None
        message = bytearray().join(self._parts)
        self._parts = []
        return receipt, message
