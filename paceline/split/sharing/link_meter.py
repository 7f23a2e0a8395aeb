"""Measure the links between machines by the gradient sum's own traffic, at no cost to a step."""

import math
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from paceline.model.tensor_bytes import Bytes
from paceline.split.link_mesh import LinkMesh
from paceline.sums.auto_codec import SumTimes
from paceline.sums.hosts import Hosts
from paceline.sums.schedule import slice_count

TOPIC = "the time of a bucket"


class Arrival(NamedTuple):
    """A bucket, with the sender's clock when it was queued and the receiver's when all of it was there."""

    posted_s: float
    nbytes: int
    arrived_s: float


def busy_s(arrivals: Sequence[Arrival], previous_s: float = -math.inf) -> float:
    """Return how long a link has spent on these buckets. It had delivered the one before them at `previous_s`.

    The shortest delay is the latency plus the offset between the clocks, because one of the buckets is empty.

    >>> busy_s([Arrival(0, 0, 100), Arrival(0, 20, 102), Arrival(1, 30, 105), Arrival(9, 10, 110)])
    6.0
    """
    least_delay_s = min(each.arrived_s - each.posted_s for each in arrivals)
    total_s = 0.0
    for each in arrivals:
        total_s += each.arrived_s - max(previous_s, each.posted_s + least_delay_s)
        previous_s = each.arrived_s
    return total_s


class LinkMeter:
    """Sends a time stamp behind each bucket, and notes when the peers' stamps arrive.

    Attributes:
        is_on: Whether to measure. All machines change it together.
    """

    def __init__(self, mesh: LinkMesh) -> None:
        self.is_on = False
        self._mesh = mesh
        self._arrivals = deque[tuple[int, Arrival]]()
        """With their senders. The links' thread appends to it."""
        self._previous_s: defaultdict[int, float] = defaultdict(lambda: -math.inf)
        self._sending_since_s: float | None = None
        self._overlap_s = 0.0
        self._sums = 0
        self._step_began_s = self._read_clock()

    def turn_on(self) -> None:
        """Start to measure. A collective must follow before the first sum, so that no stamp finds a peer unprepared."""
        self.is_on = True
        self._mesh.listeners[TOPIC] = self._on_stamp

    def _read_clock(self) -> float:
        """Return a time in seconds that stands still while this machine waits for others."""
        return time.perf_counter() - self._mesh.waited_s

    def post(self, peer: int, topic: str, bucket: Bytes, begins_sum: bool = True) -> None:
        """Send a bucket. Only one of terms `begins_sum`, if it is the first."""
        if not self.is_on:
            self._mesh.post(peer, topic, bucket)
            return
        if begins_sum:
            self.begin_terms()
        posted_s = time.perf_counter()
        self._mesh.post(peer, topic, bucket)
        self._post_stamp(peer, posted_s, len(bucket))

    def begin_terms(self) -> None:
        """Note that this machine sends terms. Only the first call of a sum counts."""
        if self.is_on and self._sending_since_s is None:
            self._sending_since_s = self._read_clock()
            for each in self._mesh.peers:
                self._post_stamp(each, time.perf_counter(), 0)

    def _post_stamp(self, peer: int, posted_s: float, nbytes: int) -> None:
        self._mesh.post(peer, TOPIC, msgspec.msgpack.encode((posted_s, nbytes)))

    def _on_stamp(self, machine: int, payload: Bytes) -> None:
        posted_s, nbytes = msgspec.msgpack.decode(payload, type=tuple[float, int])
        self._arrivals.append((machine, Arrival(posted_s, nbytes, time.perf_counter())))

    def end_terms(self) -> None:
        """Note that this machine has queued the last term of a sum."""
        if self._sending_since_s is not None:
            self._overlap_s += self._read_clock() - self._sending_since_s
        self._sending_since_s = None
        self._sums += 1

    def take(self) -> SumTimes:
        """Return the times since the previous call."""
        by_machine = defaultdict(list)
        while self._arrivals:
            machine, arrival = self._arrivals.popleft()
            by_machine[machine].append(arrival)
        s_per_byte = 0.0
        for machine, arrivals in by_machine.items():
            if nbytes := sum(each.nbytes for each in arrivals):
                s_per_byte = max(s_per_byte, busy_s(arrivals, self._previous_s[machine]) / nbytes)
            self._previous_s[machine] = arrivals[-1].arrived_s
        # A peer sends this machine one of so many parts of the terms. Two hosts swap their rails' whole terms in one
        # phase, which takes as long as the two phases of half the size that `AutoCodec` expects of so many machines.
        hosts = Hosts.find(self._mesh.host_ids)
        slices = slice_count(self._mesh.size) if hosts is None else hosts.rails * len(hosts.ranks)

        now_s = self._read_clock()
        times = SumTimes(now_s - self._step_began_s, self._overlap_s, s_per_byte / slices, self._sums)
        self._step_began_s = now_s
        self._overlap_s = 0.0
        self._sums = 0
        return times
