"""A temporary folder for a run's Unix sockets. A file lock marks it as in use, even across containers."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from paceline.utils.posix import fcntl

PREFIX = "paceline-run-"


@contextlib.contextmanager
def socket_folder() -> Iterator[str]:
    """Remove folders left by killed launchers, and yield a new one."""
    for folder in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with _locked(str(folder)) as is_left:
            if is_left:
                shutil.rmtree(folder, ignore_errors=True)
    while True:
        place = tempfile.mkdtemp(prefix=PREFIX)
        with _locked(place) as is_mine:
            if not is_mine or not os.path.isdir(place):
                continue  # Another launcher just removed it as stale.
            try:
                yield place
            finally:
                shutil.rmtree(place, ignore_errors=True)
        return


@contextlib.contextmanager
def _locked(folder: str) -> Iterator[bool]:
    """Try to lock a folder without blocking, and yield whether that succeeded."""
    try:
        file = os.open(folder, os.O_RDONLY)
    except OSError:  # it is gone, or another user's
        yield False
        return
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        locked = True
    except OSError:
        locked = False
    try:
        yield locked
    finally:
        os.close(file)
