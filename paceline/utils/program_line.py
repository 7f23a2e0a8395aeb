"""Name the line at which the user's program is, for the error about machines that have taken different branches."""

import functools
import os
import re
import sys
from types import FrameType

SKIPPED_PACKAGES = {"paceline", "torch"}
STARTING_PACKAGES = ("paceline.run.", "paceline.launching.", "paceline.check.", "paceline.ddp.")
"""These packages call the user's script, so its frames lie inside theirs."""
STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep


def program_line(thread: int | None = None) -> str:
    """Return the innermost line of the program, as in "train.py:12", and that of a library which it has called.

    It reads no file and no variable, so every control operation can afford it.

    Args:
        thread: The identifier of the program's thread, if that is not the caller's.
    """
    frame: FrameType | None = sys._getframe(1) if thread is None else sys._current_frames().get(thread)
    library = ""
    while frame is not None:
        name, is_installed = _describe(frame.f_code.co_filename, frame.f_globals.get("__package__"))
        if name and not is_installed:
            return f"{name}:{frame.f_lineno}" + (f" (inside {library})" if library else "")
        if name and not library:
            library = f"{name}:{frame.f_lineno}"
        frame = frame.f_back
    return library


def at_line(doing: str, line: str) -> str:
    """Add a result of `program_line` to a description. There is none once the program has ended."""
    return f"{doing} in {line}" if line else doing


@functools.lru_cache(maxsize=1024)
def _describe(file: str, package: str | None) -> tuple[str, bool]:
    """Return a file's short name, which is empty if its lines would not help, and whether it is installed."""
    if (package or "").partition(".")[0] in SKIPPED_PACKAGES or file.startswith("<"):
        return "", True
    *folders, name = re.split(r"(?:site|dist)-packages/", file.encode(errors="backslashreplace").decode())
    if folders:
        return name, True
    if file.startswith(STANDARD_LIBRARY):
        return "", True
    return os.path.basename(name), False
