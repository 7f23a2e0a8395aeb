"""Keep a second launcher out of a run folder. The kernel releases the lock when its holder dies."""

from __future__ import annotations

import contextlib
import os
import platform
import time
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError
from paceline.log import notice
from paceline.posix import fcntl

FILE = "lock"

WAIT_S = 2.0
"""Allows for a holder that was just killed and is still exiting."""


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Hold a run folder's lock during the block. Raises JobError if the folder is in use or read-only."""
    path, until_s = folder / FILE, time.monotonic() + WAIT_S
    while (descriptor := _try_lock(path)) is None:
        if time.monotonic() > until_s:
            what = f"the run folder {folder} is in use by {_holder(path)}"
            raise JobError(what, "wait for that run to end, stop it, or resume a copy of the folder")
        time.sleep(0.05)
    try:
        with contextlib.suppress(OSError):  # The lock also works on a full disk.
            os.ftruncate(descriptor, 0)
            os.write(descriptor, f"process {os.getpid()} on {platform.node()}".encode())
        yield
    finally:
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


def _try_lock(path: Path) -> int | None:
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
    except OSError as error:
        raise JobError(f"cannot write {path}: {error.strerror}", "use a run folder that you may write to") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), path.stat()):  # The previous holder may have removed this file.
            return descriptor
    except (BlockingIOError, FileNotFoundError):
        pass
    except OSError as error:
        notice(f"cannot lock {path.parent} ({error.strerror}): make sure that only one run uses it")
        return descriptor
    os.close(descriptor)
    return None


def _holder(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text("utf-8", "replace") or "another process"
    return "another process"
