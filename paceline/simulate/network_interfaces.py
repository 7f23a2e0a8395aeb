"""Simulate connections that share the network interfaces of their hosts."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from random import Random

WINDOW_BYTES = 256 << 10
WINDOW_SPREAD = 0.5
"""TCP flows share a link unevenly, so a connection draws a new window size, within this fraction of `WINDOW_BYTES`,
whenever it starts to send. Both values are assumptions."""


@dataclass(slots=True)
class _Connection:
    """The queued transfers of a connection, as (remaining bytes, callback)."""

    source: Hashable
    target: Hashable
    window_bytes: int
    transfers: deque[tuple[int, Callable[[], None]]] = field(default_factory=deque)


class NetworkInterfaces:
    """Full-duplex, first-come-first-served interfaces, joined by a network that is not the bottleneck. `now` and `at`
    are the driver's clock and timer."""

    def __init__(
        self, bits_per_s: float, now: Callable[[], float], at: Callable[[float, Callable[[], None]], None]
    ) -> None:
        self._bits_per_s = bits_per_s
        self._now = now
        self._at = at
        self._random = Random(0)
        self._connections: dict[Hashable, _Connection] = {}
        self._sent_s: defaultdict[Hashable, float] = defaultdict(float)
        self._received_s: defaultdict[Hashable, float] = defaultdict(float)

    def send(self, source: Hashable, target: Hashable, name: Hashable, nbytes: int, then: Callable[[], None]) -> None:
        """Queue `nbytes` on the connection `name`, and call `then` when they have arrived."""
        if name in self._connections:
            self._connections[name].transfers.append((nbytes, then))
            return
        window_bytes = round(WINDOW_BYTES * self._random.uniform(1 - WINDOW_SPREAD, 1 + WINDOW_SPREAD))
        self._connections[name] = _Connection(source, target, window_bytes, deque([(nbytes, then)]))
        self._send_window(name)

    def _send_window(self, name: Hashable) -> None:
        connection = self._connections[name]
        nbytes = min(connection.window_bytes, connection.transfers[0][0])
        took_s, source = 8 * nbytes / self._bits_per_s, connection.source
        self._sent_s[source] = max(self._now(), self._sent_s[source]) + took_s
        self._at(self._sent_s[source], lambda: self._receive_window(name, nbytes, took_s))

    def _receive_window(self, name: Hashable, nbytes: int, took_s: float) -> None:
        """Receiving overlaps sending, unless the target's interface is busy."""
        target = self._connections[name].target
        self._received_s[target] = max(self._now(), self._received_s[target] + took_s)
        self._at(self._received_s[target], lambda: self._arrived(name, nbytes))

    def _arrived(self, name: Hashable, nbytes: int) -> None:
        transfers = self._connections[name].transfers
        left_bytes, then = transfers.popleft()
        if left_bytes > nbytes:
            transfers.appendleft((left_bytes - nbytes, then))
        if transfers:
            self._send_window(name)
        else:
            del self._connections[name]
        if left_bytes == nbytes:
            then()
