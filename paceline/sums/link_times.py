"""Time the steps of an all-reduce and its link, and give all members the same measurements."""

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

import torch

from paceline.model.replica.device_queue import DeviceQueue
from paceline.model.replica.device_transfer import upload
from paceline.sums.group import PeerGroup

PROBE_BYTES = 500_000, 4_000_000
"""The limits of a probe, which otherwise has a sixteenth of the gradients' size."""

PROBE_EVERY = 20
"""The steps after which a probe is repeated, even if the wait for the sums has not changed."""


class StepTimes(NamedTuple):
    """One member's measurements of a step.

    Attributes:
        compute_s: The time from the end of the previous sum until this step's gradients were complete.
        overlap_s: The last part of that time, in which buckets were already being sent.
        wait_s: The time from then until the sum was complete.
        s_per_byte: The link's time for each byte of one member's gradient, as it was sent. Over torch.distributed,
            which does not show its traffic, this is only an upper bound.
    """

    compute_s: float
    overlap_s: float
    wait_s: float
    s_per_byte: float


class DeviceMoment:
    """A point in a device's queue of kernels. The device may reach it long after the host has passed it."""

    def __init__(self, device: torch.device) -> None:
        self._queue = None if device.type == "cpu" else DeviceQueue([device])
        self._marked_s = 0.0

    def mark(self) -> None:
        if self._queue is not None and self._queue.has_events:
            self._queue.mark()
        elif self._queue is not None:
            self._queue.drain()  # Its copies to the host are about to block in any case.
        self._marked_s = time.perf_counter()

    def reached_s(self) -> float:
        """Return the `time.perf_counter` time at which the device reached the mark, or the present if it has not."""
        backlog_s = 0.0 if self._queue is None else self._queue.backlog_s()
        return min(self._marked_s + backlog_s, time.perf_counter())


class StepTimer:
    """Times this member's steps in one group. Of a sum that had to be resent, the last attempt counts."""

    def __init__(self, group: PeerGroup, device: torch.device) -> None:
        self._group = group
        self._first_bucket = DeviceMoment(device)
        self._last_bucket = DeviceMoment(device)
        self.restart()

    def restart(self) -> None:
        """Begin to time the next step. Earlier traffic, such as a broadcast of the weights, does not count."""
        self._began_s = time.perf_counter()
        self._receiving_s = self._group.receiving_s() or 0.0
        self._attempts = 0
        self._computed_s = 0.0

    def on_first_bucket(self) -> None:
        self._first_bucket.mark()

    def on_last_bucket(self) -> None:
        """Record that the script has stepped, and that all buckets are on their way."""
        if self._attempts == 1:
            self._computed_s = self._last_bucket.reached_s()
        self._last_bucket.mark()
        self._attempts += 1

    def read(self, nbytes: int, was_early: bool) -> StepTimes:
        """Return the times of the sum that has just finished.

        Args:
            nbytes: The size of one member's gradient, as it was sent.
            was_early: Whether the first attempt began during the backward pass.
        """
        ready_s = self._last_bucket.reached_s()
        wait_s = time.perf_counter() - ready_s
        is_overlapped = was_early and self._attempts == 1
        overlap_s = max(0.0, ready_s - self._first_bucket.reached_s()) if is_overlapped else 0.0
        receiving_s = self._group.receiving_s()
        link_s = overlap_s + wait_s if receiving_s is None else (receiving_s - self._receiving_s) / self._attempts
        compute_s = (self._computed_s or ready_s) - self._began_s
        return StepTimes(compute_s, overlap_s, wait_s, link_s / max(nbytes, 1))


class RowGather:
    """Starts to all-gather a few numbers of each member. Call `read` after the group's `finish`. Raises GroupBroken."""

    def __init__(self, group: PeerGroup, row: Sequence[float]) -> None:
        rows = torch.zeros(group.size, len(row), dtype=torch.float64, device="cpu")
        rows[group.rank] = torch.tensor(row, dtype=torch.float64, device="cpu")
        self._rows = torch.empty_like(rows, device=group.device)
        upload(rows.view(-1), self._rows.view(-1))
        group.begin(self._rows.view(-1))

    def read(self) -> list[list[float]]:
        rows: list[list[float]] = self._rows.tolist()
        return rows


def has_wait_changed(wait_s: float, earlier_wait_s: float, compute_s: float) -> bool:
    """Return whether the waits for two sums differ by so much that the link may have changed."""
    shorter_s, longer_s = sorted([wait_s, earlier_wait_s])
    return longer_s > 1.5 * shorter_s + 0.1 * compute_s


class LinkProbe:
    """Measures a link that does not show its traffic, by timing extra sums. All members make the same calls."""

    def __init__(self, group: PeerGroup, gradient_bytes: int) -> None:
        self._group = group
        self._nbytes = min(max(gradient_bytes // 16, PROBE_BYTES[0]), PROBE_BYTES[1])
        self._s_per_byte = 0.0
        self._wait_s = 0.0
        self._age = math.inf

    def s_per_byte(self, wait_s: float, compute_s: float) -> float:
        """Return the link's time for each byte of a sum, given a step's times. Raises GroupBroken."""
        self._age += 1
        if has_wait_changed(wait_s, self._wait_s, compute_s) or self._age >= PROBE_EVERY:
            self._s_per_byte = self._measure()
            self._wait_s = wait_s
            self._age = 0
        return self._s_per_byte

    def _measure(self) -> float:
        self._sum_s(4)  # The members may arrive at different times.
        latency_s = self._sum_s(4)
        gather = RowGather(self._group, [self._sum_s(self._nbytes) - latency_s])
        self._group.finish()
        return max(0.0, *(seconds for (seconds,) in gather.read())) / self._nbytes

    def _sum_s(self, nbytes: int) -> float:
        values = torch.zeros(nbytes // 4, dtype=torch.float32, device=self._group.device)
        began_s = time.perf_counter()
        self._group.begin(values)
        self._group.finish()
        return time.perf_counter() - began_s
