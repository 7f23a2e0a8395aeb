"""Files that are there in whole or not at all, whatever fails while they are written; and those with secrets, which
only this user can read."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError, SaveError

MOST_PRIVATE_BYTES = 4096

ARCHIVE = "frozen.safetensors"
"""The file with a run's initial frozen parameters and buffers."""


@contextlib.contextmanager
def whole(path: Path, synced: bool = True) -> Iterator[Path]:
    """A path beside `path` to write to: when the block ends, that file is `synced` and takes the place of `path`; when
    it fails, that file is removed and `path` is as it was. A folder that is missing is made. Raises SaveError for what
    the file system refuses."""
    aside = path.with_name(f"{path.name}.part")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        yield aside
        if synced:
            sync(aside)
        aside.replace(path)
    except OSError as error:
        fix = "make room there, or set `runs` to a folder that can be written"
        raise SaveError(f"cannot write {path}: {error.strerror or error}", fix) from error
    finally:
        with contextlib.suppress(OSError):
            aside.unlink(missing_ok=True)


def link(source: Path, path: Path) -> None:
    """Make `path` a hard link to `source`, or a copy on a file system without links. Raises SaveError."""
    with whole(path, synced=False) as aside:
        aside.unlink(missing_ok=True)
        try:
            os.link(source, aside)
        except OSError:
            shutil.copyfile(source, aside)


def sync(path: Path) -> None:
    """Have what is in a file, or the names in a folder, on disk. Raises OSError."""
    place = os.open(path, os.O_RDONLY)
    try:
        os.fsync(place)
    finally:
        os.close(place)


def write_private(path: Path, text: str) -> None:
    """Write a file that only this user can read. Raises SaveError."""
    with whole(path) as aside:
        aside.unlink(missing_ok=True)
        with open(os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            file.write(text)


def read_private(path: Path, what: str) -> str:
    """What a small file says, without the white space around it; `what` is that for errors, as in "the token". Raises
    JobError where it cannot be read, is empty, or other users can read it too."""
    try:
        with path.open("rb") as file:
            mode, text = os.fstat(file.fileno()).st_mode, file.read(MOST_PRIVATE_BYTES).decode().strip()
    except (OSError, UnicodeError) as error:
        raise JobError(f"cannot read {what} in {str(path)!r}: {error}", f"give the file that holds {what}") from None
    if not text:
        raise JobError(f"the file {str(path)!r} is empty", f"put {what} in it")
    if mode & 0o077:
        raise JobError(f"other users can read {what} in {str(path)!r}", f"chmod 600 {path}; better, take a new one")
    return text
