"""Watch and signal processes that are not children of this one, such as those that a user's command has started.

psutil does not mistake a new process with the same id for one of them.
"""

import contextlib
from collections.abc import Iterable

import psutil


def descendants_of(pid: int) -> list[psutil.Process]:
    """Return the children of a process, their children and so on, whatever their process groups."""
    with contextlib.suppress(psutil.Error):
        return psutil.Process(pid).children(recursive=True)
    return []


def is_running(process: psutil.Process) -> bool:
    """Return whether a process has not exited. Its parent may be slow to collect its exit code."""
    with contextlib.suppress(psutil.Error):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def signal_all(processes: Iterable[psutil.Process], number: int) -> None:
    """Signal those of the processes that still exist."""
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.send_signal(number)
