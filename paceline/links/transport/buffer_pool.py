"""Reusable receive buffers. Faulting in fresh memory costs more than receiving into it."""

import weakref
from typing import Any

MIN_BYTES = 4096


class BufferPool:
    """Buffers in four size classes per power of two. A buffer returns to the pool when its last view is released."""

    def __init__(self) -> None:
        self._free: dict[int, list[Any]] = {}

    def take(self, nbytes: int) -> memoryview:
        """Return an uninitialized buffer of `nbytes`."""
        import numpy as np  # The launchers receive only small messages, and start sooner without it.

        size = pooled_bytes(nbytes)
        free = self._free.setdefault(size, [])
        buffer = free.pop() if free else np.empty(size, np.uint8)
        lent = buffer[:nbytes]
        weakref.finalize(lent, free.append, buffer).atexit = False
        return lent.data


def pooled_bytes(nbytes: int) -> int:
    """Round a size up to its size class."""
    step = max(MIN_BYTES, 1 << max(0, nbytes.bit_length() - 3))
    return -(-nbytes // step) * step
