"""Emulate a slower network between machines, as the job's `network` setting describes it, as in "100mbit 20ms".

The real link carries each *segment*, a piece of a message, at full speed. The receiver then holds it back until it
would have arrived. At 8 Mbit/s with a latency of 20 ms, two segments of 100 kB that arrive together are released after
120 ms and 220 ms: the second must wait for the first one's transfer, but their latencies overlap.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable

from paceline.job import Job
from paceline.links import transport
from paceline.protocol import messages as m


class EmulatedNetwork:
    """Delays the segments that reach the machine `rank`, and then gives them to `receive`, in the thread of `loop`."""

    def __init__(
        self, job: Job, rank: int, loop: transport.EventLoop, receive: Callable[[m.Segment, memoryview], object]
    ) -> None:
        self._job = job
        self._rank = rank
        self._loop = loop
        self._receive = receive
        self._busy_until_s: dict[int, float] = {}
        """By peer, when the emulated link will have finished its transfers so far."""
        self._delayed: defaultdict[int, deque[tuple[m.Segment, memoryview]]] = defaultdict(deque)
        """By peer, the segments that are being held back, oldest first."""

    def delay(self, segment: m.Segment, payload: memoryview) -> None:
        """Hold back a segment that has just arrived."""
        delayed = self._delayed[segment.source]
        delayed.append((segment, payload))
        delay_s = self._book_transfer(segment.source, len(payload))
        # Timers can swap if this thread is preempted, and a segment that overtakes another would be dropped. So each
        # timer takes the oldest segment, and not the one that it was set for.
        self._loop.call_after(delay_s, lambda: self._receive(*delayed.popleft()))

    def _book_transfer(self, peer: int, nbytes: int) -> float:
        """Queue a segment behind the earlier ones on the emulated link, and return the seconds until it arrives."""
        # The setting may give each machine its own bandwidth and latency. The worse end decides.
        ends = [self._job.paths.of("worker", rank) for rank in (peer, self._rank)]
        now_s = time.monotonic()
        transfer_s = 8 * nbytes / min(end.bits_per_s for end in ends)
        latency_s = max(end.delay_s for end in ends)
        starts_s = max(self._busy_until_s.get(peer, 0.0), now_s)
        self._busy_until_s[peer] = starts_s + transfer_s
        return self._busy_until_s[peer] + latency_s - now_s
