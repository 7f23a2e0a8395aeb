"""Check through /proc whether a local process is alive, and whether it works.

A busy process can miss heartbeats, because a library that parses or sorts much data may hold the GIL.
"""

import functools
import os
import socket
import sys
import time
import uuid

from paceline.links.transport.address import is_loopback

ACTIVE_STATES = "RDt"
"""The process states for running, waiting for disk, and paused in a debugger."""

MIN_CPU_SHARE = 0.2
"""A process that uses less of a core than this is only polling."""

WORK_WINDOW_S = 2.0
MAIN_THREAD_SHARE = 0.01
PROCESS_SHARE = 0.05
"""Heartbeats and timers use less of a core than this, and an upload in the main thread uses more."""

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@functools.cache
def host() -> str:
    """Return an id shared by processes with the same boot, PID namespace and network namespace, or "" if unknown."""
    if sys.platform != "linux":
        return f"{socket.gethostname()} {uuid.getnode():x}"
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return " ".join([file.read().strip(), *(os.readlink(f"/proc/self/ns/{kind}") for kind in ("pid", "net"))])
    except OSError:
        return ""


def is_foreign_loopback(address: str, where: str) -> bool:
    """Return whether an IP address of the process whose `host()` is `where` would lead to this host instead.

    Containers that share their host's network have other ids, but the same loopback interface.
    """
    theirs = where.split()
    ours = host().split()
    return is_loopback(address.strip("[]")) and min(len(theirs), len(ours)) > 1 and theirs[::2] != ours[::2]


class LivenessProbe:
    """Watches process `pid`, whose `host()` is `where`. It observes nothing for a remote or unspecified process."""

    def __init__(self, pid: int = 0, where: str = "") -> None:
        self._path = f"/proc/{pid}" if pid and where and where == host() else ""
        self._seen_s = 0.0
        self._sampled_s = time.monotonic()
        _, self._began, self._spent_s = self._sample()

    def seen_s(self, heard_s: float) -> float:
        """Return the `time.monotonic` of the last sign of life: the message at `heard_s`, or observed activity."""
        if self._path and self._is_active(heard_s):
            self._seen_s = self._sampled_s
        return max(heard_s, self._seen_s)

    def _is_active(self, heard_s: float) -> bool:
        """Return whether the process has worked since the last sample. If it has been silent, a runnable thread counts
        too, because its heartbeat thread may be waiting for a core."""
        before_s = self._sampled_s
        self._sampled_s = time.monotonic()
        spent_s = self._spent_s
        state, began, self._spent_s = self._sample()
        if began != self._began or not state:
            return False
        worked = self._spent_s - spent_s > MIN_CPU_SHARE * (self._sampled_s - before_s)
        return state in ACTIVE_STATES or (state == "S" and (worked or (heard_s < before_s and self._has_busy_thread())))

    def _sample(self) -> tuple[str, str, float]:
        """Return the process's state, start time and CPU time."""
        fields = _stat(self._path)
        return (fields[0], fields[19], _cpu_s(fields)) if fields else ("", "", 0.0)

    def _has_busy_thread(self) -> bool:
        try:
            threads = os.listdir(f"{self._path}/task")
        except OSError:
            return False
        return any((_stat(f"{self._path}/task/{thread}") or " ")[0] in ACTIVE_STATES for thread in threads)


class WorkProbe:
    """Watches whether the local process `pid` does more than stay alive. Call `worked_s` several times a second.

    It judges whole windows of time, because on a busy host one look often finds a heartbeat waiting for a core.
    """

    def __init__(self, pid: int) -> None:
        self._paths = f"/proc/{pid}/task/{pid}", f"/proc/{pid}"
        self._worked_s = self._began_s = time.monotonic()
        self._spent_s = [_cpu_s(_stat(path)) for path in self._paths]
        self._has_slept = False

    def worked_s(self) -> float:
        """Return the `time.monotonic` of the last window in which it used the CPU, or its main thread never slept."""
        main = _stat(self._paths[0])
        now_s = time.monotonic()
        self._has_slept |= not main or main[0] not in ACTIVE_STATES
        if (window_s := now_s - self._began_s) >= WORK_WINDOW_S:
            spent_s = [_cpu_s(main), _cpu_s(_stat(self._paths[1]))]
            of_main, of_all = ((now - before) / window_s for now, before in zip(spent_s, self._spent_s, strict=True))
            if of_main > MAIN_THREAD_SHARE or of_all > PROCESS_SHARE or not self._has_slept:
                self._worked_s = now_s
            self._began_s = now_s
            self._spent_s = spent_s
            self._has_slept = False
        return self._worked_s


def _cpu_s(fields: list[str]) -> float:
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S if fields else 0.0


def _stat(path: str) -> list[str]:
    """Return the `stat` fields of a process or thread, starting at its state, or [] if it has exited."""
    try:
        with open(f"{path}/stat") as file:
            return file.read().rpartition(")")[2].split()
    except OSError:
        return []
