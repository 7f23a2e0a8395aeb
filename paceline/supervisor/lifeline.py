"""End this process together with its parent, even if that is killed."""

import contextlib
import ctypes
import os
import signal
import sys
import threading

PR_SET_PDEATHSIG = 1


def die_with_parent() -> None:
    """Let Linux kill this process when the thread that has started it exits, even while this process is stopped."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def exit_when_closed(descriptor: int = 0) -> None:
    """Start a thread that exits the process once the parent's end of a pipe or socket closes, by default of stdin."""

    def watch() -> None:
        with contextlib.suppress(OSError):
            os.read(descriptor, 1)
        os._exit(1)

    threading.Thread(target=watch, name="paceline-lifeline", daemon=True).start()
