"""Lock-free progress counters in shared memory, which synchronise an all-reduce on one host."""

import os
import platform
import time
from collections.abc import Callable

import torch
from torch import Tensor

from paceline.links.transport import Segment

CACHE_LINE_BYTES = 64
"""Each member writes to its own cache lines, to avoid false sharing."""

SLOTS = 32
"""The maximum number of operations in flight."""

SMALL_BYTES = 4096
"""Tensors up to this size are stored on the board itself."""

SPIN_S = 200e-6
"""How long to poll before sleeping."""

MAX_SLEEP_S = 1e-3


def fence() -> None:
    """A memory barrier: keep writes, and reads, in program order across this call."""


if platform.machine() not in ("x86_64", "AMD64", "i686", "i386"):
    # x86 keeps this order by itself. Elsewhere it takes a full memory barrier: Linux has one in `__schedule`, which
    # `membarrier(2)` relies on too, and a thread that yields always comes through there.
    fence = os.sched_yield


class ProgressBoard:
    """One member's view of the board. Each operation in flight has a handle and a small buffer for every member."""

    def __init__(self, segment: Segment, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self._words = segment.view(0, size * CACHE_LINE_BYTES).cast("q")
        self._lines = range(0, len(self._words), CACHE_LINE_BYTES // 8)
        self._mine = self._lines[rank]
        self._handles = segment.view(size * CACHE_LINE_BYTES, SLOTS * size * CACHE_LINE_BYTES)
        buffers = segment.view((1 + SLOTS) * size * CACHE_LINE_BYTES, SLOTS * size * SMALL_BYTES)
        self._buffers = torch.frombuffer(buffers, dtype=torch.uint8).view(SLOTS, size, SMALL_BYTES)

    @staticmethod
    def nbytes(size: int) -> int:
        return size * (CACHE_LINE_BYTES + SLOTS * (CACHE_LINE_BYTES + SMALL_BYTES))

    def begin(self, count: int) -> None:
        """Publish that this member's inputs to the first `count` operations are ready."""
        fence()
        self._words[self._mine] = count

    def end(self, count: int) -> None:
        """Publish that this member has done its share of the first `count` operations."""
        fence()
        self._words[self._mine + 1] = count

    def begun(self) -> int:
        """How many operations all members have begun."""
        count = min([self._words[line] for line in self._lines])
        fence()
        return count

    def ended(self) -> int:
        """How many operations all members have ended."""
        count = min([self._words[line + 1] for line in self._lines])
        fence()
        return count

    def write(self, number: int, handle: bytes) -> None:
        """Publish the 64-byte shared-memory handle of this member's input to an operation."""
        start = (number % SLOTS * self.size + self.rank) * CACHE_LINE_BYTES
        self._handles[start : start + CACHE_LINE_BYTES] = handle

    def handles(self, number: int) -> bytes:
        """Return all members' handles for an operation, concatenated."""
        start = number % SLOTS * self.size * CACHE_LINE_BYTES
        return bytes(self._handles[start : start + self.size * CACHE_LINE_BYTES])

    def buffers(self, slot: int, numel: int, dtype: torch.dtype) -> list[Tensor]:
        """Return every member's buffer for small tensors."""
        return [buffer[: numel * dtype.itemsize].view(dtype) for buffer in self._buffers[slot]]


def wait(ready: Callable[[], bool], check: Callable[[], None]) -> None:
    """Poll until `ready()`. An error from `check()` ends the wait, unless `ready()` has become true meanwhile."""
    began_s = time.perf_counter()
    while not ready():
        try:
            check()
        except Exception:
            if ready():
                return
            raise
        waited_s = time.perf_counter() - began_s
        if waited_s < SPIN_S:
            os.sched_yield()
        else:
            time.sleep(min(waited_s / 8, MAX_SLEEP_S))
