"""Drive a `BackgroundStream` for each peer of a machine's links."""

import functools
import time
from collections import defaultdict
from collections.abc import Callable
from typing import cast

import msgspec

from paceline.links import transport
from paceline.protocol.background_stream import BackgroundStream, Chunk, Receipt

Bytes = bytes | bytearray | memoryview

CHUNK = "chunk"
RECEIPT = "receipt"
TOPICS = CHUNK, RECEIPT
"""The topics of the ordinary messages that carry the background ones."""

_CHUNKS = msgspec.msgpack.Decoder(Chunk)
_RECEIPTS = msgspec.msgpack.Decoder(Receipt)


class BackgroundMessages:
    """Sends messages that ordinary ones may overtake. They keep their order among themselves.

    Args:
        loop: The links' event loop, whose lock guards the streams.
        post: Sends an ordinary message, given its peer, topic and payload.
        deliver: Receives each complete background message in the same form.
    """

    def __init__(
        self,
        loop: transport.EventLoop,
        post: Callable[[int, str, Bytes], object],
        deliver: Callable[[int, str, bytes], object],
    ) -> None:
        self._loop = loop
        self._post = post
        self._deliver = deliver
        self._streams = defaultdict[int, BackgroundStream](BackgroundStream)
        self._timed: set[int] = set()
        """The peers for which a timer is set."""

    # Any thread -------------------------------------------------------------------------------------------------------

    def post(self, peer: int, topic: str, payload: Bytes) -> None:
        """Queue a message, and return at once. The payload must never change."""
        self._loop.call(self._push, peer, topic, payload)
        self._loop.call_soon(self._flush, peer)

    def hurry(self) -> None:
        """Pass all that is queued on to the links at once. Later ordinary messages then wait behind it."""
        self._loop.call(self._hurry)

    def take_s_per_byte(self) -> float:
        """Return the slowest link's time for each byte that it has delivered since the previous call, or 0."""
        found = [0.0]
        self._loop.call(lambda: found.extend(each.take_s_per_byte() for each in self._streams.values()))
        return max(found)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def on_message(self, peer: int, topic: str, payload: Bytes) -> None:
        """Handle an ordinary message of one of the `TOPICS`."""
        stream = self._streams[peer]
        if topic == RECEIPT:
            stream.on_receipt(_RECEIPTS.decode(payload), time.monotonic())
            self._flush(peer)
            return
        chunk = _CHUNKS.decode(payload)
        receipt, message = stream.receive(chunk, time.monotonic())
        self._post(peer, RECEIPT, msgspec.msgpack.encode(receipt))
        if message is not None:
            self._deliver(peer, chunk.topic, cast(bytes, message))

    def _push(self, peer: int, topic: str, payload: Bytes) -> None:
        self._streams[peer].push(topic, payload)

    def _hurry(self) -> None:
        for peer, stream in self._streams.items():
            stream.hurry()
            self._flush(peer)

    def _flush(self, peer: int) -> None:
        stream = self._streams[peer]
        for chunk in stream.outgoing(time.monotonic()):
            self._post(peer, CHUNK, msgspec.msgpack.encode(chunk))
        if stream.due_s is not None and peer not in self._timed:
            self._timed.add(peer)
            self._loop.call_after(max(0.0, stream.due_s - time.monotonic()), functools.partial(self._on_timer, peer))

    def _on_timer(self, peer: int) -> None:
        self._timed.remove(peer)
        self._flush(peer)
