"""Measure CPU steal time, which explains large differences between runs on a virtual machine."""

from pathlib import Path

STAT = Path("/proc/stat")
STEAL_THRESHOLD = 0.02
"""The summary reports a larger share. The slowdown exceeds the share, because other tenants also evict caches."""


class StealCounter:
    """Measures steal time since its creation. Only Linux virtual machines report it."""

    def __init__(self, stat: Path = STAT) -> None:
        self._stat = stat
        self._before = self._ticks()

    def share(self) -> float:
        """Return the fraction of the requested CPU time that the hypervisor withheld, or 0 if unknown."""
        stolen, wanted = (after - before for after, before in zip(self._ticks(), self._before, strict=True))
        return round(stolen / wanted, 4) if wanted > 0 else 0.0

    def _ticks(self) -> tuple[int, int]:
        """Return the stolen ticks and all non-idle ticks; see proc_stat(5)."""
        try:
            first = self._stat.read_text("ascii").partition("\n")[0].split()
            user, nice, system, _idle, _waiting, irq, soft, stolen = map(int, first[1:9])
        except OSError, ValueError:
            return 0, 0
        return stolen, user + nice + system + irq + soft + stolen


def describe_steal(share: float) -> str:
    """
    >>> describe_steal(0.123)
    "CPU steal: other virtual machines took 12% of this host's CPU time"
    """
    return f"CPU steal: other virtual machines took {100 * share:.0f}% of this host's CPU time"
