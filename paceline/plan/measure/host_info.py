"""Read the host's CPU, memory and software versions from the operating system."""

from __future__ import annotations

import os
import platform
from importlib import metadata
from pathlib import Path

from paceline.config.cpu_count import cores
from paceline.costs.hardware import Host


def facts() -> Host:
    try:
        torch = metadata.version("torch")
    except metadata.PackageNotFoundError:
        torch = ""
    return Host(
        cpu=processor(),
        cores=cores(),
        memory_bytes=memory_bytes(),
        system=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        torch=torch,
        load=load(),
    )


def load() -> float:
    """Return the one-minute load average."""
    try:
        return round(os.getloadavg()[0], 2)
    except OSError:
        return 0.0


def memory_bytes() -> int:
    """Return physical memory, capped by the container's limit."""
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = _text("/sys/fs/cgroup/memory.max").strip()
    return min(total, int(limit)) if limit.isdecimal() else total


def processor() -> str:
    for line in _text("/proc/cpuinfo").splitlines():
        key, _, value = line.partition(":")
        if key.strip() == "model name" and value.strip():
            return value.strip()
    return platform.processor() or platform.machine()


def _text(path: str) -> str:
    try:
        return Path(path).read_text("utf-8", "replace")
    except OSError:
        return ""
