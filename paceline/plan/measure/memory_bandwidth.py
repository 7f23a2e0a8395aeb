"""Measure single-thread copy bandwidth into private and shared memory."""

import shutil
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import numpy as np

from paceline.costs.hardware import Link
from paceline.links.transport.shared_memory import free_bytes
from paceline.plan.measure.link_curve import PAYLOADS_BYTES, curve
from paceline.plan.measure.timing import Sample, repeat, spread, timed

LARGE_BYTES = 256_000_000
SHARED_BYTES = 64_000_000
"""Small payloads rotate through a buffer of this size to avoid cache hits."""

BATCH_S = 0.002
SHM = Path("/dev/shm")


def copy(budget_s: float, nbytes: int = LARGE_BYTES) -> Sample:
    """Measure bytes copied per second. The buffers shrink if memory is short."""
    nbytes = max(1_000_000, min(nbytes, free_bytes() // 4))
    source = np.ones(nbytes, np.uint8)
    target = np.zeros(nbytes, np.uint8)
    np.copyto(target, source)
    return repeat(lambda: timed(lambda: np.copyto(target, source)), budget_s).rate(nbytes)


def shared(budget_s: float, handoff: Sample) -> Link:
    """Measure the shared-memory link. Its latency is `handoff`, the time to notify the other process."""
    nbytes = SHARED_BYTES
    if SHM.is_dir():  # writing past its free space raises SIGBUS
        nbytes = min(nbytes, shutil.disk_usage(SHM).free // 2, free_bytes() // 4)
    payloads = [size for size in PAYLOADS_BYTES if size <= nbytes] or [PAYLOADS_BYTES[0]]
    memory = SharedMemory(create=True, size=max(nbytes, payloads[-1]))
    try:
        assert memory.buf is not None
        memory.unlink()  # the mapping stays valid, and a crash leaks nothing
        whole = np.frombuffer(memory.buf, np.uint8, max(nbytes, payloads[-1]))
        whole[:] = 1
        samples = {size: _copies(whole, size, budget_s / len(payloads)) for size in payloads}
        del whole
    finally:
        memory.close()
    rates, spreads = curve(samples)
    return Link("shm", "shm", handoff.median, rates, {"latency_s": spread(handoff), **spreads})


def _copies(whole: np.ndarray, size: int, budget_s: float) -> Sample:
    """Seconds for a copy of `size` bytes to the next place in `whole`."""
    source = np.zeros(size, np.uint8)
    places = [whole[at : at + size] for at in range(0, len(whole) - size + 1, size)][:4096]
    count = 1
    at = 0

    def some() -> None:
        nonlocal at
        for _ in range(count):
            np.copyto(places[at], source)
            at = (at + 1) % len(places)

    while timed(some) < BATCH_S and count < len(places):
        count *= 2
    return repeat(lambda: timed(some) / count, budget_s)
