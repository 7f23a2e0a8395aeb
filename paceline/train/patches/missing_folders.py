"""Create the folder of a file that a further machine writes.

A program creates its output folder under a main-process guard, which only the first machine passes. It may then write
there without a guard, as it can on one disk.
"""

import contextlib
import os
import sys
from typing import Any

_is_active = False


def create_from_now_on() -> None:
    """Create such folders for the rest of this process."""
    global _is_active
    _is_active = True
    sys.addaudithook(_on_event)


def create_for(path: str | bytes | os.PathLike[str]) -> None:
    """Create the folder that is to hold `path`. Only writers that bypass Python's `open` need to call this."""
    if not _is_active:
        return
    with contextlib.suppress(OSError, ValueError):  # The write itself reports what is wrong.
        folder = os.path.dirname(path)
        if folder and not os.path.lexists(folder):
            os.makedirs(folder, exist_ok=True)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open":
        return
    path, mode, flags = arguments
    # `os.open` has no mode. Its path may be relative to a descriptor, which this event does not show.
    if mode is not None and flags & os.O_CREAT and not isinstance(path, int):
        create_for(path)
