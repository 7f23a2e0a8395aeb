"""Measure a member's link from the traffic that it carries anyway."""

import time

from paceline.workers.groups.native.peer_links import Listener, Message


class ReceiveTimer:
    """Passes all events on to `inner`, and adds up the `seconds` in which a payload was arriving from any peer.

    A payload counts from its first byte to its last, which leaves out the latency and the wait for a slower peer.
    """

    def __init__(self, inner: Listener) -> None:
        self.seconds = 0.0
        self._inner = inner
        self._arriving = 0
        """The payloads that have begun to arrive. A link may allocate one before it delivers the previous one."""
        self._since_s = 0.0

    def on_connected(self, index: int) -> None:
        self._inner.on_connected(index)

    def allocate(self, index: int, message: Message, nbytes: int) -> memoryview:
        self._lap()
        self._arriving += 1
        return self._inner.allocate(index, message, nbytes)

    def on_message(self, index: int, message: Message, payload: memoryview | None) -> None:
        if payload is not None:
            self._lap()
            self._arriving -= 1
        self._inner.on_message(index, message, payload)

    def _lap(self) -> None:
        now_s = time.perf_counter()
        if self._arriving:
            self.seconds += now_s - self._since_s
        self._since_s = now_s
