"""Watch and signal processes that are not children of this one, such as those that a user's command has started.

psutil does not mistake a new process with the same id for one of them.
"""

import contextlib
import os
import select
import time
from collections.abc import Iterable

import psutil

POLL_S = 0.2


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


def wait_for_exit(pid: int) -> None:
    """Wait for a process, which may be this one's parent or child too. Something else must end it."""
    with contextlib.suppress(AttributeError, OSError):  # not on macOS, nor in every container
        file = os.pidfd_open(pid)  # type: ignore[attr-defined, unused-ignore]
        try:
            end = select.poll()
            end.register(file, select.POLLIN)
            end.poll()
            return
        finally:
            os.close(file)
    with contextlib.suppress(ProcessLookupError):
        while True:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
            os.kill(pid, 0)
            time.sleep(POLL_S)
