"""Number the sites that share a host. They do not tell the server where they run, so they use file locks."""

import contextlib
import hashlib
import itertools
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from paceline.utils.posix import fcntl


@contextlib.contextmanager
def reserved(federation: str) -> Iterator[int]:
    """Hold the lowest number that none of this user's other sites in `federation` holds, or 0 if locks do not work."""
    prefix = f"paceline-{os.getuid()}-{hashlib.sha256(federation.encode()).hexdigest()[:16]}"
    with contextlib.ExitStack() as stack:
        try:
            folder = Path(tempfile.gettempdir())
            number = next(each for each in itertools.count() if _try_lock(folder / f"{prefix}-{each}.lock", stack))
        except OSError:
            number = 0
        yield number


def _try_lock(path: Path, stack: contextlib.ExitStack) -> bool:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    stack.callback(os.close, descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    stack.callback(path.unlink, missing_ok=True)
    return True
