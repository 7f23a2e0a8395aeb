"""Tune glibc's allocator for speed, or for low memory use when a model is split."""

import ctypes
import os
import sys

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
"""See mallopt(3)."""

LARGEST = 2**31 - 1
LARGE_TENSOR_BYTES = 1 << 20
PIPELINE_TENSOR_BYTES = 32 << 20
"""A pipeline gathers no weights, and would spend a fifth of its time on faulting in each micro-batch's activations."""

SLACK_BLOCKS = 16
"""The top of the heap shrinks when it has room for so many of its largest blocks."""

STEP_SLACK_BYTES = 64 << 20
"""With less room, the heap of an FSDP rank shrinks and grows in each step, and the page faults cost 5% of its time."""

SETTINGS = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_freed_memory() -> bool:
    """Stop glibc from returning freed memory to the system, unless the user has tuned it. Return True on success.

    Otherwise, each backward pass faults in the gradients that `zero_grad` freed, which can double its time.
    """
    return _set_thresholds(mmap_bytes=LARGEST, trim_bytes=LARGEST)


def release_freed_tensors(from_bytes: int = LARGE_TENSOR_BYTES, least_slack_bytes: int = 0) -> bool:
    """Make glibc return large freed blocks to the system, unless the user has tuned it. Return True on success.

    Otherwise, the weights that a rank drops or gathers briefly fragment the heap, and sharding saves no memory.

    Args:
        from_bytes: The size from which a block counts as large.
        least_slack_bytes: The heap of smaller blocks may keep at least this much free memory at its top.
    """
    slack_bytes = max(SLACK_BLOCKS * from_bytes, least_slack_bytes)
    is_tuned = _set_thresholds(mmap_bytes=from_bytes, trim_bytes=min(LARGEST, slack_bytes))
    trim_heap()
    return is_tuned


def trim_heap() -> None:
    """Return the free pages among glibc's small blocks to the system."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def _set_thresholds(mmap_bytes: int, trim_bytes: int) -> bool:
    if sys.platform != "linux" or any(name in os.environ for name in SETTINGS):
        return False
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    return bool(mallopt(M_TRIM_THRESHOLD, trim_bytes) and mallopt(M_MMAP_THRESHOLD, mmap_bytes))
