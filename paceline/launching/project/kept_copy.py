"""The one copy of a project that a host of `--hosts` keeps from run to run. It is updated in place.

What the first machine has deleted is removed, and what programs have written only here stays. A `paceline join` holds a
shared lock on its copy. A run with other files meanwhile gets a second copy, so that no code changes under a program.
A join that is started again, and a command that is typed again after a crash, return to the copy that they had.
"""

import contextlib
import hashlib
import itertools
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from paceline.errors import SaveError, TimedOut
from paceline.launching.project import host_environ, rules, shared_outputs
from paceline.launching.project.listing import open_inside
from paceline.launching.project.offer import has_contents
from paceline.launching.project.rules import REPLACED
from paceline.protocol import messages as m
from paceline.utils.log import notice
from paceline.utils.posix import fcntl

RECORD = ".paceline-files"
"""Lists the files that were written into the copy."""

LINKS = ".paceline-links"
"""Lists the paths in the copy that link to the files of `--send`."""

UNFINISHED = ".paceline-command"
"""Holds a hash of the command that runs in the copy. It stays if the first machine crashes."""

UPDATE_S = 3600.0
"""How long to wait while another host that shares this disk updates the copy."""

POLL_S = 0.1

Download = Callable[[Sequence[m.ProjectFile], Path], Path]
"""Fetches files into a scratch folder, and returns the folder below it that has them at their paths."""


def update(parent: Path, name: str, digest: str, offer: m.ProjectOffer, download: Download) -> Path:
    """Return a folder in `parent` with the offered files. It stays locked until this process, or its `exec`, ends.

    Args:
        digest: Identifies the offer. A copy that has been updated to it is used as it is.

    Raises:
        SaveError: The files cannot be written.
    """
    command = hashlib.sha256(msgspec.json.encode(offer.command)).hexdigest()
    try:
        for folder in _candidates(parent, name, digest, command):
            lock = os.open(parent / f".{folder.name}.lock", os.O_RDWR | os.O_CREAT, 0o666)
            if _lock(lock, fcntl.LOCK_EX) and _is_available(folder) and _digest_of(folder) != digest:
                _replace_files(folder, digest, offer, download)
            _wait_for_shared_lock(lock, folder)
            if _is_available(folder) and _digest_of(folder) == digest:
                os.set_inheritable(lock, True)
                break
            os.close(lock)
    except OSError as error:
        what = f"cannot write the project to {parent}: {error.strerror or error}"
        raise SaveError(what, "free disk space there, or name another folder with --remote-folder PATH") from None
    with contextlib.suppress(OSError):  # A full disk must not keep a join from starting again.
        (folder / UNFINISHED).write_text(command)
    if folder.name != name:
        notice(f"this machine has several copies of the project, and the run uses {folder}")
    return folder


def release(folder: Path) -> None:
    """Note that the run in this copy has ended without a crash, so that its command need not return here."""
    with contextlib.suppress(OSError):
        (folder / UNFINISHED).unlink()


def _candidates(parent: Path, name: str, digest: str, command: str) -> Iterator[Path]:
    """Yield this run's copy, then those in which the command has crashed, and then all by their numbers."""
    named = (each for each in sorted(parent.iterdir()) if re.fullmatch(rf"{re.escape(name)}(-\d+)?", each.name))
    copies = list(filter(_is_available, named))
    yield from (each for each in copies if _digest_of(each) == digest)
    yield from (each for each in copies if _text_of(each / UNFINISHED) == command)
    yield parent / name
    yield from (parent / f"{name}-{number}" for number in itertools.count(2))


def is_intact(folder: Path, path: str, listed: m.ProjectFile) -> bool:
    """Return whether the file at `path` in `folder` has the listed contents."""
    with contextlib.suppress(OSError), open_inside(folder, path) as file:
        return has_contents(file, listed)
    return False


def _lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # This file system has no locks.
        pass
    return True


def _wait_for_shared_lock(descriptor: int, folder: Path) -> None:
    deadline_s = time.monotonic() + UPDATE_S
    while not _lock(descriptor, fcntl.LOCK_SH):
        if time.monotonic() > deadline_s:
            raise TimedOut(f"another process has been updating {folder} for {UPDATE_S:g} s", "end that process")
        time.sleep(POLL_S)


def _is_available(folder: Path) -> bool:
    """Return False for a folder that paceline has not made for this user, such as their own checkout."""
    if not os.path.lexists(folder):
        return True
    is_own = folder.lstat().st_uid == os.geteuid() and folder.is_dir() and not folder.is_symlink()
    return is_own and ((folder / RECORD).is_file() or not any(folder.iterdir()))


def _digest_of(folder: Path) -> str:
    return _text_of(folder / rules.FETCHED_MARK)


def _text_of(path: Path) -> str:
    with contextlib.suppress(FileNotFoundError):
        return path.read_text("utf-8", errors="replace")
    return ""


def _replace_files(folder: Path, digest: str, offer: m.ProjectOffer, download: Download) -> None:
    missing = [file for file in offer.files if not is_intact(folder, file.path, file)]
    offered = {file.path for file in offer.files}
    deleted = shared_outputs.deleted_on_first_machine(folder, os.environ.get(host_environ.FIRST_MACHINE, ""))
    # Nothing in the copy changes until all files have arrived.
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}-", dir=folder.parent) as scratch:
        arrived = download(missing, Path(scratch))
        folder.mkdir(mode=0o700, exist_ok=True)
        (folder / RECORD).touch()
        (folder / rules.FETCHED_MARK).write_text("")
        _remove_links(folder)
        outdated = {file.path for file in missing}
        for file in _recorded(folder):
            if (file.path in outdated or file.path not in offered) and is_intact(folder, file.path, file):
                _remove(folder, file.path)
            elif file.path not in offered and os.path.lexists(folder / file.path):  # It was edited here.
                deleted.append(file.path)
        displaced = [path for each in deleted if (path := _make_room(folder, each))]
        for path in displaced:
            _remove_traces(folder, path)
        displaced += [path for file in missing if (path := _make_room(folder, file.path))]
        for file in missing:
            (folder / file.path).parent.mkdir(parents=True, exist_ok=True)
            (arrived / file.path).rename(folder / file.path)
    (folder / LINKS).write_bytes(msgspec.json.encode(offer.sent))
    displaced += [path for each in offer.sent if (path := _link(folder, each))]
    set_modes(folder, offer)
    (folder / RECORD).write_bytes(msgspec.json.encode(offer.files))
    (folder / rules.FETCHED_MARK).write_text(digest)
    if displaced:
        notice(f"kept this machine's own version of {rules.shortened(displaced, 5)} in {folder / REPLACED}")
    if missing:
        notice(f"received {rules.count_and_size(missing)}")


def _link(folder: Path, path: str) -> str:
    """Make `path` lead to its files of `--send`. Return the result of `_make_room`."""
    displaced = _make_room(folder, path)
    link = folder / path
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(os.path.relpath(folder.parent / rules.SENT / path, link.parent))
    return displaced


def _remove_links(folder: Path) -> None:
    with contextlib.suppress(msgspec.DecodeError):
        for path in msgspec.json.decode(_text_of(folder / LINKS), type=list[str]):
            if (folder / path).is_symlink():
                _remove(folder, path)


def set_modes(folder: Path, offer: m.ProjectOffer) -> None:
    """Give the offered files in `folder`, and their folders, the first machine's permissions.

    Only its owner may enter the folder itself, because a private home folder may be what protects the original.
    """
    folder.chmod(0o700)
    for file in offer.files:
        (folder / file.path).chmod(file.mode & 0o777 | 0o400)
    for path in {str(parent) for file in offer.files for parent in Path(file.path).parents[:-1]}:
        (folder / path).chmod(offer.folder_modes.get(path, 0o755) & 0o777 | 0o700)


def _recorded(folder: Path) -> list[m.ProjectFile]:
    with contextlib.suppress(msgspec.DecodeError):
        listed = msgspec.json.decode((folder / RECORD).read_bytes(), type=list[m.ProjectFile])
        return [file for file in listed if not rules.path_problem(file.path)]
    return []


def _remove(folder: Path, path: str) -> None:
    (folder / path).unlink()
    _remove_traces(folder, path)


def _remove_traces(folder: Path, path: str) -> None:
    """Remove a deleted file's bytecode, and the folders that are then empty. Python would import them as packages."""
    with contextlib.suppress(OSError):
        for parent in Path(path).parents[:-1]:
            shutil.rmtree(folder / parent / "__pycache__", ignore_errors=True)
            (folder / parent).rmdir()


def _make_room(folder: Path, path: str) -> str:
    """Move away what is at `path`, or a file or link in place of one of its folders. Return its path, if any."""
    for each in (*reversed(Path(path).parents[:-1]), Path(path)):
        is_folder = (folder / each).is_dir() and not (folder / each).is_symlink()
        if os.path.lexists(folder / each) and (str(each) == path or not is_folder):
            kept = folder / REPLACED / each
            _clear_for(kept, folder / REPLACED)
            (folder / each).replace(kept)
            return str(each)
    return ""


def _clear_for(kept: Path, replaced: Path) -> None:
    """Create the folders of `kept` in `replaced`, and drop the older version that is in its way."""
    for each in reversed([kept, *(parent for parent in kept.parents if parent.is_relative_to(replaced))]):
        if each.is_symlink() or each.is_file():
            each.unlink()
    if kept.is_dir():
        shutil.rmtree(kept)
    kept.parent.mkdir(parents=True, exist_ok=True)
