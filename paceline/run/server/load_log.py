"""Write a server's load, traffic and memory use to its event log, for the run's display and reports."""

import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from paceline.launching.relays.connection_relay import ConnectionRelay
from paceline.links.emulation.namespaces import TrafficCounter
from paceline.links.transport import EventLoop, Link
from paceline.store.events.event_log import EventLog
from paceline.store.events.memory_use import MemorySampler
from paceline.store.events.peak_memory import peak_bytes


class Traffic(NamedTuple):
    """The bytes that a server has received and sent since it started."""

    bytes_in: int
    bytes_out: int


class LoadLog:
    """Measures one server, on its event loop. The server calls `write_load` every second, and `write_end` last.

    Args:
        connections: Copies bytes between processes that cannot reach each other, which also count as traffic.
        open_links: Returns the connections whose traffic counts until they are passed to `on_closed`.

    Attributes:
        interface: On an emulated host, the counter of its network interface, which replaces the counts of the links.
    """

    def __init__(
        self, loop: EventLoop, log: EventLog, connections: ConnectionRelay, open_links: Callable[[], list[Link]]
    ) -> None:
        self.interface: TrafficCounter | None = None
        self._loop = loop
        self._log = log
        self._connections = connections
        self._open_links = open_links
        self._closed_bytes_in = 0
        self._closed_bytes_out = 0
        self._logged_at_s = time.perf_counter()
        self._logged_idle_s = 0.0
        """The event loop's total time spent waiting, as of `_logged_at_s`."""
        self._memory = MemorySampler()

    def on_closed(self, link: Link) -> None:
        """Keep the traffic of a link that has closed."""
        self._closed_bytes_in += link.bytes_in
        self._closed_bytes_out += link.bytes_out

    def write_load(self) -> None:
        """Log the share of time since the last call that the event loop did not spend waiting."""
        now_s = time.perf_counter()
        idle_s = self._loop.idle_s
        seconds = max(now_s - self._logged_at_s, 1e-9)
        busy = max(0.0, 1 - (idle_s - self._logged_idle_s) / seconds)
        self._logged_at_s = now_s
        self._logged_idle_s = idle_s
        traffic = self._traffic()
        self._log.write(
            "load",
            seconds=round(seconds, 3),
            busy=round(busy, 4),
            bytes_in=traffic.bytes_in,
            bytes_out=traffic.bytes_out,
        )
        memory = self._memory.sample()
        if memory:
            self._log.write("memory", **memory)

    def write_refused(self) -> None:
        """Log the connections that the event loop has rejected as one event, because there may be many."""
        refused = self._loop.refused
        if refused:
            self._log.write("refused", count=len(refused), last=str(refused[-1]))
            refused.clear()

    def write_end(self, shard_summary: Mapping[str, Any]) -> None:
        """Log what is still pending, and then the server's totals."""
        self.write_refused()
        self._connections.notices.flush()
        traffic = self._traffic()
        self._log.write(
            "end",
            **shard_summary,
            idle_s=round(self._loop.idle_s, 6),
            bytes_in=traffic.bytes_in,
            bytes_out=traffic.bytes_out,
            peak_bytes=peak_bytes(),
        )
        self._log.flush()

    def _traffic(self) -> Traffic:
        if self.interface is not None:
            return Traffic(*self.interface.traffic())
        links = self._open_links()
        relayed = self._connections.copied_bytes  # Each of these bytes was both received and sent.
        return Traffic(
            bytes_in=self._closed_bytes_in + relayed + sum(link.bytes_in for link in links),
            bytes_out=self._closed_bytes_out + relayed + sum(link.bytes_out for link in links),
        )
