"""Sample the CPU time that the processes of each emulated host have used."""

import contextlib
import os
import time

import numpy as np
import psutil

from paceline.links.emulation import namespaces


class CpuSampler:
    """Keeps the CPU time of each host over the time of a run. Call `sample` several times a second.

    A process belongs to the host in whose network namespace it runs, whoever started it. The switch is on no host.

    Args:
        hosts: The names of the hosts' network namespaces.
    """

    def __init__(self, hosts: list[str]) -> None:
        self._inodes = [(namespaces.NAMESPACES / host).stat().st_ino for host in hosts]
        # A process that has ended keeps its last value here.
        self._used_s: list[dict[psutil.Process, float]] = [{} for _ in hosts]
        self._times_s: list[float] = []
        self._totals_s: list[list[float]] = [[] for _ in hosts]

    def sample(self) -> None:
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):  # The process has just ended.
                inode = os.stat(f"/proc/{process.pid}/ns/net").st_ino
                if inode in self._inodes:
                    times = process.cpu_times()
                    self._used_s[self._inodes.index(inode)][process] = times.user + times.system
        self._times_s.append(time.monotonic())
        for totals_s, used_s in zip(self._totals_s, self._used_s, strict=True):
            totals_s.append(sum(used_s.values()))

    def between(self, start_s: float, end_s: float) -> list[float]:
        """Return each host's CPU seconds between two readings of `time.monotonic`, interpolated from the samples."""
        bounds_s = (np.interp([start_s, end_s], self._times_s, totals_s) for totals_s in self._totals_s)
        return [float(after_s - before_s) for before_s, after_s in bounds_s]
