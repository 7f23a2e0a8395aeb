"""Ordered messages between two machines, which survive dropped connections and changes of route.

The sender keeps every segment until it is acknowledged, and sends them all again after `rewind`. The receiver accepts
only the segment that comes next, so duplicates and stragglers from an old route do no harm.
"""

from collections import deque
from collections.abc import Iterator
from typing import cast

from paceline.protocol.messages.machines import Segment

SEGMENT_BYTES = 512 << 10
"""A larger message is divided, so that a relay can forward its start before its end has arrived."""

WINDOW_BYTES = 16 << 20
"""The limit on unacknowledged bytes, which bounds what a relay must hold. It fills 1 Gbit/s at 65 ms each way."""

ACKNOWLEDGE_BYTES = 64 << 10
"""Less is acknowledged only by the next message or heartbeat."""

Piece = tuple[str, memoryview, bool]


class MachineStream:
    """One end of both directions. The driver transmits `outgoing` after every other call.

    One thread may `push` while another makes the remaining calls.

    Attributes:
        received_parts: The number of segments so far that have not completed their message.

    >>> near, far = MachineStream(0, 1), MachineStream(1, 0)
    >>> near.push("loss", b"1.5")
    >>> lost = list(near.outgoing())
    >>> near.rewind()
    >>> [far.receive(*frame) for frame in [*near.outgoing(), *lost]]
    [('loss', b'1.5'), None]
    """

    def __init__(self, source: int, target: int) -> None:
        self.received_parts = 0
        self._pushed_bytes = 0
        self._acknowledged_bytes = 0
        self._source = source
        self._target = target
        self._unsent: deque[Piece] = deque()
        self._sent: deque[Piece] = deque()
        self._acknowledged = self._sent_bytes = self._received = self._owed_bytes = 0
        self._owes_acknowledgement = False
        self._parts: list[memoryview] = []

    @property
    def queued_bytes(self) -> int:
        """The bytes that the other end has not acknowledged, whether or not they were sent."""
        return self._pushed_bytes - self._acknowledged_bytes

    @property
    def is_flushed(self) -> bool:
        """Whether the other end has received every message."""
        return not (self._sent or self._unsent)

    def push(self, topic: str, payload: bytes | bytearray | memoryview) -> None:
        """Queue a message. The payload must not change afterwards."""
        view = memoryview(payload)
        for start in range(0, len(view) or 1, SEGMENT_BYTES):
            self._unsent.append((topic, view[start : start + SEGMENT_BYTES], start + SEGMENT_BYTES < len(view)))
        self._pushed_bytes += len(view)

    def acknowledge(self) -> None:
        """Make `outgoing` yield a segment even if there is nothing to send."""
        self._owes_acknowledgement = True

    def rewind(self) -> None:
        """Send all unacknowledged segments again, because the route may have lost some."""
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._sent_bytes = 0
        self._owes_acknowledgement = True

    def outgoing(self) -> Iterator[tuple[Segment, memoryview]]:
        """Yield the frames to transmit now. The driver may stop early, and gets the rest from its next call."""
        while self._unsent and self._sent_bytes < WINDOW_BYTES:
            number = self._acknowledged + len(self._sent)
            topic, data, more = self._unsent.popleft()
            self._sent.append((topic, data, more))
            self._sent_bytes += len(data)
            self._owes_acknowledgement = False
            self._owed_bytes = 0
            yield Segment(self._source, self._target, self._received, number, topic, more), data
        if self._owes_acknowledgement or self._owed_bytes >= ACKNOWLEDGE_BYTES:
            self._owes_acknowledgement = False
            self._owed_bytes = 0
            yield Segment(self._source, self._target, self._received), memoryview(b"")

    def receive(self, segment: Segment, payload: memoryview) -> tuple[str, bytes] | None:
        """Return the topic and payload of the message that this segment completes, if any.

        A message of several segments is a `bytearray`, which a tensor can view without another copy.
        """
        while self._acknowledged < segment.received and not self.is_flushed:
            size = len((self._sent or self._unsent)[0][1])
            self._sent_bytes -= size if self._sent else 0
            (self._sent or self._unsent).popleft()
            self._acknowledged += 1
            self._acknowledged_bytes += size
        self._owed_bytes += len(payload)
        if segment.number != self._received:
            return None
        self._received += 1
        self._parts.append(payload)
        if segment.more:
            self.received_parts += 1
            return None
        message = bytearray().join(self._parts) if len(self._parts) > 1 else bytes(payload)
        self._parts = []
        return segment.topic, cast(bytes, message)
