"""Helpers for tests that start and signal processes."""

import contextlib
import os
import socket
from collections.abc import Iterable
from pathlib import Path

import psutil


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        return str(sock.getsockname()[1])


def descendants(pid: int) -> list[int]:
    """List the processes below `pid`, parents first."""
    parents: dict[int, int] = {}
    for stat in Path("/proc").iterdir():
        with contextlib.suppress(OSError, ValueError):
            parents[int(stat.name)] = int((stat / "stat").read_text().rpartition(")")[2].split()[1])
    found = [pid]
    for known in found:
        found += [child for child, parent in parents.items() if parent == known]
    return found[1:]


def signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
