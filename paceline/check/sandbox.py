"""Let a program write as it likes, while the files that existed before it stay as they are.

A write to such a file goes to a private copy, and deleting it only hides it from the process. New files are real, so
that native code can read them. They are listed in a journal, and `sandbox_folder` deletes them after the run. Every
run of a check thus finds the same files, and a killed check has damaged nothing.

`FileGuard` protects less on purpose, because a resumed script must still append to its logs.
"""

import contextlib
import errno
import functools
import hashlib
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from paceline.check.kept_files import KeptFiles
from paceline.launching.program.files.place import is_inside
from paceline.utils.file_patches import (
    MODEL_WRITERS,
    OPEN,
    REMOVE,
    RENAME,
    FilePatches,
    Function,
    NativeWriter,
    is_path,
    missing,
    real_path,
)

JOURNAL = "new-files"
SYSTEM_FOLDERS = ("/dev", "/proc", "/sys")
CACHE_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME")

REPLACING_WRITERS = {
    **MODEL_WRITERS,
    "pyarrow.parquet": (NativeWriter("pyarrow.parquet.ParquetWriter.__init__", 1, "where"),),
}

UPDATING_WRITERS = {
    "os": (NativeWriter("os.truncate", 0, "path"),),
    "h5py": (NativeWriter("h5py.File.__init__", 1, "name"),),
    "sqlite3": (NativeWriter("sqlite3.connect", 0, "database"), NativeWriter("sqlite3.dbapi2.connect", 0, "database")),
}
"""These keep what the file holds."""


class Sandbox:
    """The view of one process. The processes of a run share `folder`, and may write freely in `own_folders`."""

    def __init__(self, folder: str, own_folders: Sequence[str]) -> None:
        self._folder = os.path.realpath(folder)
        system = [each for each in SYSTEM_FOLDERS if not is_inside(os.getcwd(), each)]  # A project may be in /dev/shm.
        self._own_folders = [self._folder, *system, *map(os.path.realpath, filter(None, own_folders))]
        self._hidden: set[str] = set()
        self._has_hidden = False
        self._new: set[str] = set()
        self._journal_bytes = 0
        self._patches = FilePatches()

    def install(self, after_import: Callable[[str, Function], None]) -> None:
        """Patch Python's file functions for the rest of the process, and a library's once it is imported."""
        patches = self._patches
        patches.add(self._open, *OPEN)
        patches.add(self._open_descriptor, "os.open")
        patches.add(self._remove, *REMOVE, "os.rmdir")
        patches.add(self._rename, *RENAME)
        patches.add(self._link, "os.symlink")
        patches.add(self._link_hard, "os.link")
        patches.add(self._change_metadata, "os.chmod", "os.utime")
        patches.add(self._make_folder, "os.mkdir")
        patches.add(self._remove_tree, "shutil.rmtree")
        for table in (REPLACING_WRITERS, UPDATING_WRITERS):
            target_of = functools.partial(self._for_writing, keeps_contents=table is UPDATING_WRITERS)
            for module, writers in table.items():
                after_import(module, functools.partial(patches.redirect, target_of, writers))

    # Which files are the user's ---------------------------------------------------------------------------------------

    def _is_own(self, path: str) -> bool:
        return any(is_inside(path, folder) for folder in self._own_folders)

    def _is_original(self, path: str) -> bool:
        """Return whether this file or folder was there before the run."""
        if self._is_own(path) or not os.path.lexists(path) or Path(path).is_socket():
            return False
        with contextlib.suppress(FileNotFoundError), open(os.path.join(self._folder, JOURNAL), "rb") as journal:
            journal.seek(start := self._journal_bytes)
            *entries, _unfinished = journal.read().split(b"\0")
            self._new.update(map(os.fsdecode, entries))
            self._journal_bytes = start + sum(len(each) + 1 for each in entries)
        return self._new.isdisjoint([path, *map(str, Path(path).parents)])

    def _before_creating(self, path: str) -> None:
        if not (self._is_own(path) or os.path.lexists(path)):
            with open(os.path.join(self._folder, JOURNAL), "ab", buffering=0) as journal:
                journal.write(os.fsencode(path) + b"\0")

    def _copy_of(self, path: str) -> str:
        name = hashlib.sha256(os.fsencode(path)).hexdigest()[:32]
        return os.path.join(self._folder, name + os.path.splitext(path)[1][:16])

    def _for_reading(self, file: Any) -> Any:
        if not is_path(file):
            return file
        path = real_path(file)
        if path in self._hidden:
            raise missing(file)
        return self._copy_of(path) if os.path.exists(self._copy_of(path)) else file

    def _for_writing(self, file: Any, keeps_contents: bool) -> Any:
        if not is_path(file):
            return file
        path = real_path(file)
        if not (os.path.isfile(path) and self._is_original(path)):
            self._before_creating(path)
            return file
        if path.endswith(".lock") and not os.path.getsize(path):  # Other programs must see the lock.
            return file
        copy = self._copy_of(path)
        if path in self._hidden:
            self._hidden.remove(path)
        elif keeps_contents and not os.path.exists(copy):
            shutil.copyfile(path, copy)
        return copy

    def _is_hidden(self, file: Any) -> bool:
        return _entry(file) in self._hidden

    def _visible_names(self, folder: Any) -> list[str]:
        return [name for name in os.listdir(folder) if not self._is_hidden(os.path.join(folder, name))]

    def _hide(self, path: str) -> None:
        if not self._has_hidden:  # Most programs delete nothing, and keep their fast `os.stat`.
            self._has_hidden = True
            self._patches.hide(self._is_hidden)
        self._hidden.add(path)
        Path(self._copy_of(path)).unlink(missing_ok=True)

    # The handlers, which get the plain function and its arguments -----------------------------------------------------

    def _open(self, plain: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if set(mode).isdisjoint("wax+"):
            target = self._for_reading(file)
        else:
            target = self._for_writing(file, keeps_contents="w" not in mode)
        # An opener calls `os.open`, perhaps for another path, as `tempfile` does.
        with self._patches.bypassed(kwargs.get("opener") is None):
            return plain(target, mode, *args, **kwargs)

    def _open_descriptor(self, plain: Function, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
            is_replaced = bool(flags & os.O_TRUNC and flags & os.O_CREAT and not flags & os.O_EXCL)
            return plain(self._for_writing(path, keeps_contents=not is_replaced), flags, *args, **kwargs)
        return plain(self._for_reading(path), flags, *args, **kwargs)

    def _remove(self, plain: Function, /, path: Any, **kwargs: Any) -> None:
        entry = _entry(path)
        if entry in self._hidden:
            raise missing(path)
        if not self._is_original(entry):
            plain(path, **kwargs)
        elif plain.__name__ == "rmdir" and self._visible_names(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), os.fspath(path))
        else:
            self._hide(entry)

    def _remove_tree(self, plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
        entry = _entry(path)
        if os.path.islink(entry) or not (os.path.isdir(entry) and self._is_original(entry)):
            plain(path, *args, **kwargs)
            return
        for child in list(Path(entry).iterdir()):
            if self._is_own(str(child)):
                continue
            if child.is_dir() and not child.is_symlink():
                self._remove_tree(plain, child, ignore_errors=True)
            elif self._is_original(str(child)):
                self._hide(str(child))
            else:
                child.unlink(missing_ok=True)
        self._hide(entry)

    def _rename(self, plain: Function, /, src: Any, dst: Any, **_: Any) -> None:
        source = _entry(src)
        target = _entry(dst)
        if source in self._hidden or not os.path.lexists(source):
            raise missing(src)
        if not (self._is_original(source) or self._is_original(target)):
            self._before_creating(target)
            plain(src, dst)
        elif source == target:
            return
        elif os.path.islink(source) and not os.path.lexists(target):
            self._link(os.symlink, os.readlink(source), target)
            self._remove(os.unlink, source)
        elif os.path.isdir(source) and not os.path.islink(source):
            with contextlib.suppress(FileExistsError):
                self._make_folder(os.mkdir, target)
            for name in self._visible_names(source):
                self._rename(plain, os.path.join(source, name), os.path.join(target, name))
            self._remove(os.rmdir, source)
        else:
            self._hidden.discard(target)
            if os.path.isfile(source):
                shutil.copyfile(self._for_reading(source), self._for_writing(target, keeps_contents=False))
            self._remove(os.unlink, source)

    def _link(self, plain: Function, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        if (target := _entry(dst)) in self._hidden:  # The old link stands in for the new one.
            self._hidden.remove(target)
            return
        self._before_creating(target)
        plain(src, dst, *args, **kwargs)

    def _link_hard(self, plain: Function, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        """A write through a new hard link would change the user's file, so that file is copied instead."""
        if os.path.isfile(src) and self._is_original(real_path(src)) and not os.path.lexists(dst):
            self._link(shutil.copy2, self._for_reading(src), dst)
        else:
            self._link(plain, src, dst, *args, **kwargs)

    def _make_folder(self, plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
        if (entry := _entry(path)) in self._hidden:
            self._hidden.remove(entry)
            return
        self._before_creating(entry)
        plain(path, *args, **kwargs)

    def _change_metadata(self, plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
        if not (is_path(path) and self._is_original(real_path(path))):
            plain(path, *args, **kwargs)
        elif real_path(path) in self._hidden:
            raise missing(path)


@contextlib.contextmanager
def sandbox_folder(folder: Path, kept: KeptFiles) -> Iterator[Path]:
    """Create the folder of one run's sandboxes. Leave the block once its processes have ended."""
    folder.mkdir(parents=True)
    began_ns = folder.stat().st_mtime_ns  # File times lag behind time.time_ns().
    try:
        yield folder
    finally:
        _remove_new_files(folder, began_ns)
        shutil.rmtree(folder, ignore_errors=True)
        kept.restore_deleted()


def _remove_new_files(folder: Path, began_ns: int) -> None:
    """Delete what a run has created, except downloads in a library's cache."""
    journal = folder / JOURNAL
    entries = journal.read_bytes().split(b"\0")[:-1] if journal.exists() else []
    named = [os.path.expanduser("~/.cache"), *filter(None, map(os.environ.get, CACHE_VARIABLES))]
    caches = [each for each in map(os.path.realpath, named) if not is_inside(os.getcwd(), each)]
    for path in map(os.fsdecode, reversed(entries)):
        if any(is_inside(path, cache) for cache in caches):
            continue
        if os.path.isdir(path) and not os.path.islink(path):
            _remove_new_folder(path, began_ns)
        else:
            with contextlib.suppress(OSError):
                os.unlink(path)


def _remove_new_folder(path: str, began_ns: int) -> None:
    """Spare older files, which a shell command may have moved there."""
    for folder, _, names in os.walk(path, topdown=False):
        for file in (os.path.join(folder, name) for name in names):
            with contextlib.suppress(OSError):
                if os.lstat(file).st_mtime_ns >= began_ns:
                    os.unlink(file)
        with contextlib.suppress(OSError):
            os.rmdir(folder)


def _entry(file: Any) -> str:
    """Return the absolute path without following a link in its last part."""
    folder, name = os.path.split(os.fsdecode(file).rstrip(os.sep))
    return real_path(file) if name in ("", ".", "..") else os.path.join(os.path.realpath(folder), name)
