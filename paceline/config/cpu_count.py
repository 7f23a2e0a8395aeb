"""Count the CPU cores that this process may use."""

import math
import os
from pathlib import Path

QUOTA = Path("/sys/fs/cgroup/cpu.max")


def cores(quota: Path = QUOTA) -> int:
    """Return the size of the affinity mask, limited by a container's CPU quota."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    try:
        limit, _, period = quota.read_text("ascii").partition(" ")
        return min(count, max(1, math.ceil(int(limit) / int(period))))
    except OSError, ValueError:  # there is no quota, or it is "max"
        return count
