"""Measure the peak resident memory of this process."""

import contextlib
import sys
from pathlib import Path

from paceline.utils.posix import resource


def peak_bytes() -> int:
    """Return the peak, including shared mappings. On Linux, getrusage() would also count the parent process."""
    with contextlib.suppress(OSError, ValueError, StopIteration):
        lines = Path("/proc/self/status").read_text("utf-8", "replace").splitlines()
        return 1024 * int(next(line for line in lines if line.startswith("VmHWM:")).split()[1])
    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
