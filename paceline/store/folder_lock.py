"""Keep a second launcher out of a run folder. The kernel releases the lock when its holder dies.

Some network file systems have no locks. There, the holder keeps touching the file, and a newcomer watches for that.
"""

import contextlib
import os
import platform
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError
from paceline.utils.posix import fcntl

FILE = "lock"

WAIT_S = 2.0
"""Allows for a holder that was just killed and is still exiting."""

TOUCH_S = 1.0
SILENCE_S = 5.0
"""Without locks, a file that nobody touches for so long has lost its holder."""


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Hold a run folder's lock during the block. Raises JobError if the folder is in use or read-only."""
    path = folder / FILE
    descriptor, has_locks = _acquire(path)
    is_released = threading.Event()
    try:
        with contextlib.suppress(OSError):  # The lock also works on a full disk.
            os.ftruncate(descriptor, 0)
            os.write(descriptor, f"process {os.getpid()} on {platform.node()}".encode())
        if not has_locks:
            threading.Thread(target=_keep_touching, args=(path, is_released), name="paceline-lock", daemon=True).start()
        yield
    finally:
        is_released.set()
        with contextlib.suppress(OSError):  # Closing is not enough, because forked children share the lock.
            path.unlink()
        os.close(descriptor)


def holder(folder: Path) -> str:
    """Describe the process that holds a run folder's lock, or return "" if none does."""
    try:
        with (folder / FILE).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return _holder(folder / FILE)
    except FileNotFoundError:
        return ""
    except OSError:  # Without locks, the file itself is the best evidence.
        return _holder(folder / FILE)
    return ""


def _acquire(path: Path) -> tuple[int, bool]:
    """Return the descriptor of the lock file, and whether the file system has locked it."""
    until_s = time.monotonic() + WAIT_S
    while True:
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        except OSError as error:
            fix = "use a run folder that you may write to"
            raise JobError(f"cannot write {path}: {error.strerror}", fix) from None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(descriptor), path.stat()):  # The previous holder may have removed this file.
                return descriptor, True
        except BlockingIOError, FileNotFoundError:
            pass
        except OSError:
            if not _is_being_touched(path):
                return descriptor, False
        os.close(descriptor)
        if time.monotonic() > until_s:
            what = f"the run folder {path.parent} is in use by {_holder(path)}"
            raise JobError(what, "wait for that run to end, stop it, or resume a copy of the folder")
        time.sleep(0.05)


def _keep_touching(path: Path, is_released: threading.Event) -> None:
    while not is_released.wait(TOUCH_S):
        with contextlib.suppress(OSError):
            os.utime(path)


def _is_being_touched(path: Path) -> bool:
    """Compare the file's times with each other, because the hosts' clocks may differ."""

    def status() -> os.stat_result:
        with path.open("rb") as file:  # Opening makes a network file system ask its server.
            return os.fstat(file.fileno())

    try:
        first = status()
        until_s = time.monotonic() + SILENCE_S
        while first.st_size and time.monotonic() < until_s:
            time.sleep(TOUCH_S / 4)
            if status().st_mtime_ns != first.st_mtime_ns:
                return True
    except FileNotFoundError:  # The holder has just left, and the caller must open a new file.
        return True
    return False


def _holder(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text("utf-8", "replace") or "another process"
    return "another process"
