"""Create the folder of a file that a further machine writes.

A program creates its output folder under a main-process guard, which only the first machine passes. It may then write
there without a guard, as it can on one disk.
"""

import contextlib
import os
import sys
from typing import Any

from paceline.utils.file_patches import OPEN, FilePatches, Function, is_path

STORED_OPEN = ("tarfile.bltn_open", "bz2._builtin_open")
"""These modules keep the `open` that they find when they are imported."""

_is_active = False


def create_from_now_on() -> None:
    """Create such folders for the rest of this process."""
    global _is_active
    _is_active = True
    # An audit hook would see every `open`, but also slows down each `id()`, and with it each hash of a tensor.
    stored = [name for name in STORED_OPEN if name.rpartition(".")[0] in sys.modules]
    FilePatches().add(_open, *OPEN, *stored)


def create_for(path: str | bytes | os.PathLike[str]) -> None:
    """Create the folder that is to hold `path`. Only writers that bypass Python's `open` need to call this."""
    if not _is_active:
        return
    with contextlib.suppress(OSError, ValueError):  # The write itself reports what is wrong.
        folder = os.path.dirname(path)
        if folder and not os.path.lexists(folder):
            os.makedirs(folder, exist_ok=True)


def _open(plain: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    # An opener may take the path as relative to a descriptor.
    if is_path(file) and isinstance(mode, str) and not set(mode).isdisjoint("wax") and kwargs.get("opener") is None:
        create_for(file)
    return plain(file, mode, *args, **kwargs)
