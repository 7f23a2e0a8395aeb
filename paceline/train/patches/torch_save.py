"""Make `torch.save` atomic, since all workers write the same file, and keep existing files while a script replays."""

import contextlib
import functools
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from paceline.train.patches import missing_folders
from paceline.train.patches.file_writes import DURING_REPLAY, warn_of_kept_file

_plain = torch.save

_script = threading.local()


@contextlib.contextmanager
def watching(is_replaying: Callable[[], bool]) -> Iterator[None]:
    """Tell `save` when this thread's script is replaying."""
    attributes = vars(_script)
    attributes["is_replaying"] = is_replaying
    yield
    attributes.clear()


@functools.wraps(_plain)
def save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
    path = Path(os.path.realpath(f)) if isinstance(f, str | os.PathLike) else None
    if path is not None:
        missing_folders.create_for(path)
    if path is None or not os.access(path.parent, os.W_OK) or (path.exists() and not path.is_file()):
        _plain(obj, f, *args, **kwargs)
        return
    if path.exists() and getattr(_script, "is_replaying", lambda: False)():
        warn_of_kept_file(path, DURING_REPLAY)
        return
    # PyTorch names the archive's entries after the file's stem.
    temporary = path.with_name(f"{path.stem}.part-{os.getpid()}-{threading.get_ident()}")
    try:
        _plain(obj, temporary, *args, **kwargs)
        with contextlib.suppress(FileNotFoundError):
            shutil.copymode(path, temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
