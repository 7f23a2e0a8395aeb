"""Keep the files below the working directory from what the sandbox cannot see, such as `os.system("rm ...")`.

A deleted file comes back after each run. An overwritten one is not replaced, because the user or another job may have
written it. Its earlier content is put beside it instead.
"""

import contextlib
import dataclasses
import itertools
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from paceline.launching.program.files.outputs import begins_with, free_name
from paceline.store import folder_lock
from paceline.utils.log import notice

MAX_FILES = 50_000
"""Those nearest to the working directory count, so that a large data set does not delay the check."""

MAX_COPIED_BYTES = 1 << 30
"""The newest files are copied up to this total. The others get a hard link, which a write in place changes too."""

SKIPPED_MARKS = ({"pyvenv.cfg"}, {"conda-meta"}, {"HEAD", "objects"})
"""Environments and git's own folder are large."""


@dataclasses.dataclass(frozen=True)
class _Backup:
    """A `file` with its `status` before the check, and the `path` of its copy or hard link."""

    file: Path
    status: os.stat_result
    path: Path
    is_copy: bool

    def duplicate(self, source: Path, target: str | Path) -> None:
        (shutil.copy2 if self.is_copy else os.link)(source, target, follow_symlinks=False)


class KeptFiles:
    """The backups of one check. Call `restore_deleted` after each run, and finally `close`."""

    def __init__(self) -> None:
        self._backups: list[_Backup] = []
        self._folder: Path | None = None
        self._is_needed = False
        root = Path.cwd()
        files = dict(itertools.islice(_files_below(root), MAX_FILES))
        temporary = Path(tempfile.gettempdir())
        # A hard link needs the same disk. No later run cleans this folder up, because it may outlast a killed check.
        parent = temporary if temporary.stat().st_dev == root.stat().st_dev else root
        try:
            self._folder = Path(tempfile.mkdtemp(prefix=".paceline-kept-", dir=parent))
        except OSError:  # The program cannot write there either.
            return
        room = min(MAX_COPIED_BYTES, shutil.disk_usage(parent).free // 2)
        newest_first = sorted(files, key=lambda file: files[file].st_mtime_ns, reverse=True)
        for index, file in enumerate(newest_first):
            size = files[file].st_size
            # Under its own name, a program that searches its folder would find the file twice.
            backup = _Backup(file, files[file], self._folder / str(index), is_copy=size <= room)
            with contextlib.suppress(OSError):
                backup.duplicate(file, backup.path)
                self._backups.append(backup)
                room -= size if backup.is_copy else 0
        with contextlib.suppress(OSError):
            lines = (os.fsencode(f"{each.path.name} {each.file}\n") for each in self._backups)
            (self._folder / "names").write_bytes(b"".join(lines))

    def restore_deleted(self) -> None:
        """Bring back each file that has disappeared."""
        for backup in self._backups:
            if not os.path.lexists(backup.file):
                self._put(backup, backup.file)

    def close(self) -> None:
        """Save the earlier content of each overwritten file, and delete the backups."""
        for backup in self._backups:
            with contextlib.suppress(OSError):
                self._keep_if_overwritten(backup)
        if self._folder is not None and not self._is_needed:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _keep_if_overwritten(self, backup: _Backup) -> None:
        now = backup.file.lstat()
        before = backup.status
        is_unchanged = (now.st_size, now.st_mtime_ns) == (before.st_size, before.st_mtime_ns)
        if is_unchanged or not stat.S_ISREG(before.st_mode):
            return
        what = f"a shell command, native code or another program has changed {backup.file} during the check"
        if os.path.samestat(now, backup.path.lstat()):
            notice(f"{what}, and it was too large to copy")
        elif not (backup.file.is_file() and begins_with(backup.file, backup.path)):
            earlier = Path(free_name(f"{backup.file}.before-check"))
            if self._put(backup, earlier):
                notice(f"{what}; its earlier content is in {earlier.name}")

    def _put(self, backup: _Backup, target: Path) -> bool:
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            backup.duplicate(backup.path, target)
        except OSError as error:
            self._is_needed = True
            notice(f"cannot restore {backup.file} ({error.strerror}); its content is in {backup.path}")
            return False
        return True


def _files_below(root: Path) -> Iterator[tuple[Path, os.stat_result]]:
    folders = [root]
    for folder in folders:
        with contextlib.suppress(OSError), os.scandir(folder) as listed:
            entries = list(itertools.islice(listed, MAX_FILES))
            if folder != root and _is_skipped(folder, {entry.name for entry in entries}):
                continue
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    folders.append(Path(entry.path))
                elif entry.is_symlink() or entry.is_file():
                    yield Path(entry.path), entry.stat(follow_symlinks=False)


def _is_skipped(folder: Path, names: set[str]) -> bool:
    """A run that is still going deletes its own checkpoints and stages, and Python rewrites its bytecode."""
    is_managed = folder.name in (".stages", "__pycache__") or folder.name.startswith(".paceline-kept-")
    is_running = "job.toml" in names and bool(folder_lock.holder(folder))
    return is_managed or is_running or any(marks <= names for marks in SKIPPED_MARKS)
