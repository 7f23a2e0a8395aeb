"""Atomic file writes, and private files for secrets."""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from paceline.errors import JobError, SaveError

MAX_PRIVATE_BYTES = 16384

BASE_KEY = "base"
"""The metadata key under which a file names the tensors that it leaves to a pretrained model's files."""

ARCHIVE = "frozen.safetensors"
"""The file with a run's initial frozen parameters and buffers."""


@contextlib.contextmanager
def atomic_write(path: Path, synced: bool = True, writer: str = "") -> Iterator[Path]:
    """Yield a temporary path that replaces `path` if the block succeeds, after an fsync if `synced`. Missing folders
    are created. Processes that may write `path` at once must each name another `writer`. Raises SaveError."""
    temporary = path.with_name(f"{path.name}.{writer or 'part'}")
    try:
        with write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            yield temporary
            if synced:
                sync(temporary)
            temporary.replace(path)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)


def write_file(path: Path, data: bytes, synced: bool = True) -> None:
    """Write a file atomically, as in `atomic_write`. Raises SaveError."""
    with atomic_write(path, synced) as temporary:
        temporary.write_bytes(data)


@contextlib.contextmanager
def write_errors(path: Path) -> Iterator[None]:
    """Turn an OSError of the block into a SaveError that names `path`."""
    try:
        yield
    except OSError as error:
        fix = "free disk space, or set `runs` to a writable folder"
        raise SaveError(f"cannot write {path}: {error.strerror or error}", fix) from error


def link(source: Path, path: Path) -> None:
    """Make `path` a hard link to `source`, or a copy on a file system without links. Raises SaveError."""
    with atomic_write(path, synced=False) as temporary:
        temporary.unlink(missing_ok=True)
        try:
            os.link(source, temporary)
        except OSError:
            shutil.copyfile(source, temporary)


def sync(path: Path) -> None:
    """Flush a file, or a folder's entries, to disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_private(path: Path, text: str) -> None:
    """Write a file that only this user can read. Raises SaveError."""
    with atomic_write(path) as temporary:
        temporary.unlink(missing_ok=True)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            file.write(text)


def read_private(path: Path, what: str) -> str:
    """Read a small secret, which errors call `what`. Raises JobError if it is missing, empty or not private."""
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            data = file.read(MAX_PRIVATE_BYTES)
        text = data.decode(json.detect_encoding(data)).strip()  # Editors and PowerShell add a mark, or write UTF-16.
    except (OSError, UnicodeError) as error:
        raise JobError(f"cannot read {what} in {str(path)!r}: {error}", f"give the file that holds {what}") from None
    if not text:
        raise JobError(f"the file {str(path)!r} is empty", f"put {what} in it")
    if mode & 0o077:
        raise JobError(
            f"other users can read {what} in {str(path)!r}", f"chmod 600 {path}, and preferably replace the secret"
        )
    return text
