"""Keep existing files while a script replays completed epochs, by sending its writes to a scratch folder.

Redirecting is safer than restoring backups: it survives a kill, and never undoes another process's write. Only a
script that starts a thread or a command, whose writes cannot be redirected, gets backups of its model files.
"""

import contextlib
import importlib
import itertools
import os
import re
import shutil
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from paceline.errors import SaveError
from paceline.utils.file_patches import MODEL_WRITERS, OPEN, REMOVE, RENAME, FilePatches, Function, is_path, real_path
from paceline.utils.log import notice

WEIGHTS_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".bin")
MODEL_SUFFIXES = (*WEIGHTS_SUFFIXES, ".npy", ".npz", ".pkl", ".h5", ".onnx", ".tar")
MAX_SCANNED = 5000
MAX_BACKUP_BYTES = 4 << 30
DURING_REPLAY = "while completed epochs replay"
NUMBER = re.compile(r"-*\d+(?:\.\d+)?")

_guards: dict[int, FileGuard] = {}
"""The open guard of each thread. Workers can be threads."""
_lock = threading.RLock()
_patches = FilePatches(applies=lambda: threading.get_ident() in _guards)


class FileGuard:
    """Protects the files that exist now from the calling thread, until `close`.

    `applies(path, is_text)` selects the files, and `when` ends the sentence of a warning.

    Attributes:
        is_only_writer: Whether no other worker trains meanwhile, so that a model file has no reason to change.
    """

    def __init__(self, applies: Callable[[str, bool], bool], when: str) -> None:
        self._applies = applies
        self._when = when
        self._thread = threading.get_ident()
        self.created: set[str] = set()
        self.redirected: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._is_closed = False
        self._scratch = tempfile.TemporaryDirectory(prefix="paceline-replay-")
        self._opened_ns = os.stat(self._scratch.name).st_mtime_ns  # File times lag behind time.time_ns().
        self.kept_folders: set[str] = set()
        """Folders that the script believes it has deleted."""
        self.new_paths: set[str] = set()
        """The files and folders that did not exist when the script first wrote them."""
        self._paths: list[str] = []
        self.is_only_writer = False
        self._backups: dict[str, tuple[int | None, str]] | None = None
        """Once the script has started a helper: each model file's time, and its copy or "" if there was no room."""
        with _lock:
            if not _guards:
                _patch()
            _guards.setdefault(self._thread, self)

    def protects(self, file: Any, is_text: bool = False) -> bool:
        """Return whether a write to `file` must be dropped."""
        if not is_path(file):
            return False
        path = real_path(file)
        with contextlib.suppress(OSError):
            if path not in self.created and os.path.getsize(path) and os.path.isfile(path):
                if not self._applies(path, is_text):
                    return False
                warn_of_kept_file(path, self._when)
                return True
        self.created.add(path)
        self.note_if_new(path)
        return False

    def note_if_new(self, path: str) -> None:
        """Call this before `path` is written. Text counts only inside the loop, and so does a new path."""
        if not os.path.lexists(path) and self._applies(path, True):
            self.new_paths.add(path)

    def keeps(self, path: Any) -> bool:
        """Return whether `path` must stay in place, because it is or contains a file from before the guard."""
        if os.path.islink(path):
            return False
        root = Path(real_path(path))
        files = root.rglob("*") if root.is_dir() else [root]
        return any((_modified_ns(str(file)) or 0) <= self._opened_ns and self.protects(file) for file in files)

    def scratch_path(self, file: Any) -> str:
        """Return a path to write in place of `file`, and free the space of earlier ones."""
        in_use = {stream.name for stream in self.redirected if not stream.closed}
        for path in set(self._paths[-2:]) - in_use:
            Path(path).unlink(missing_ok=True)
        self._paths.append(real_path(f"{self._scratch.name}/{len(self._paths)}{Path(real_path(file)).suffix}"))
        self.created.add(self._paths[-1])
        return self._paths[-1]

    def before_helper(self) -> None:
        """Copy the model files, the newest first, because the script starts a thread or a command."""
        if self._backups is not None or not self.is_only_writer:
            return
        self._backups = {}
        room = min(MAX_BACKUP_BYTES, shutil.disk_usage(self._scratch.name).free // 2)
        times = {path: _modified_ns(path) for path in _model_files() if path not in self.created}
        for number, path in enumerate(sorted(times, key=lambda path: times[path] or 0, reverse=True)):
            self._backups[path] = times[path], ""
            with contextlib.suppress(OSError):
                if self._applies(path, False) and (size := os.path.getsize(path)) <= room:
                    room -= size
                    self._backups[path] = times[path], shutil.copy2(path, f"{self._scratch.name}/backup-{number}")

    def _restore_backups(self) -> list[str]:
        """Undo what the script's helpers have written, and return the files for which that is impossible."""
        lost = []
        for path, (modified_ns, backup) in (self._backups or {}).items():
            if _modified_ns(path) == modified_ns:
                continue
            if backup:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                with contextlib.suppress(FileNotFoundError):  # It is kept, because another program may have written it.
                    os.replace(path, f"{path}.replayed")
                shutil.copy2(backup, path)
                warn_of_kept_file(path, self._when)
            else:
                lost.append(path)
        return lost

    def end_replay(self) -> None:
        """Close the guard, and drop the models that replayed epochs have added to a series such as best-3.pt.

        They hold the checkpoint's weights under an earlier epoch's name, and the first run has not kept such a file.
        """
        self.close(continues=True)
        new = self.new_paths
        self.new_paths = set()
        for path in map(Path, sorted(new)):
            with contextlib.suppress(OSError):
                if _is_new_model(path, new, self._opened_ns) and _extends_series(path, new):
                    (shutil.rmtree if path.is_dir() else os.unlink)(path)
                    notice(f"models that are saved under a new number or score {self._when} are not kept")

    def close(self, continues: bool = False) -> None:
        """Stop protecting. If the script `continues`, files that it still has open, such as logs, become real.

        Raises:
            SaveError: The script would continue, although one of its helpers has replaced a model for good.
        """
        if self._is_closed:
            return
        self._is_closed = True
        with _lock:
            if _guards.get(self._thread) is self:
                del _guards[self._thread]
            if not _guards:
                _patches.remove()
        lost = self._restore_backups()
        for stream, path in list(self.redirected.items()):
            if continues and not stream.closed and not path.endswith(MODEL_SUFFIXES):
                stream.flush()
                with open(path, "w+b") as real:
                    real.write(Path(stream.name).read_bytes())
                    os.dup2(real.fileno(), stream.fileno(), inheritable=False)
        self._scratch.cleanup()
        if lost and continues:
            what = f"{lost[0]} was rewritten {self._when}, by a thread or command, and was too large to keep"
            raise SaveError(what, "skip the completed epochs with worker.epochs(n), or save in the script's own thread")


def warn_of_kept_file(path: str | Path, when: str) -> None:
    """Say that writes to existing files are dropped `when`. Only the first such file is named."""
    rule = f"other existing files are not overwritten {when}"
    notice(f"{os.path.basename(path)} and {rule}", topic=rule)


def _is_new_model(path: Path, new: set[str], since_ns: int) -> bool:
    """Return whether a file or folder holds weights, and nothing that is older or was only moved there."""
    files = [each for each in (path, *path.rglob("*")) if each.is_file()]
    has_weights = any(str(each) in new and each.suffix in WEIGHTS_SUFFIXES for each in files)
    return has_weights and all(each.stat().st_mtime_ns >= since_ns for each in files)


def _extends_series(path: Path, new: set[str]) -> bool:
    """Return whether an earlier file or folder beside `path` has the same name, except for its numbers."""
    earlier = (each for each in path.parent.iterdir() if str(each) not in new)
    return any(NUMBER.split(each.name) == NUMBER.split(path.name) for each in earlier)


def _modified_ns(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return os.stat(path).st_mtime_ns
    return None


def _model_files() -> list[str]:
    """List the model files near the working directory, outside run folders."""

    def breadth_first() -> Iterator[str]:
        folders = ["."]
        for folder in folders:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in itertools.islice(entries, MAX_SCANNED // 10):
                    is_searched = entry.is_dir(follow_symlinks=False) and not entry.name.startswith(".")
                    if is_searched and not os.path.isdir(f"{entry.path}/events"):
                        folders.append(entry.path)
                    yield entry.path

    return [real_path(path) for path in itertools.islice(breadth_first(), MAX_SCANNED) if path.endswith(MODEL_SUFFIXES)]


# The handlers, which get the plain function and its arguments ---------------------------------------------------------


def _guard() -> FileGuard:
    return _guards[threading.get_ident()]


def _open(plain: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    guard = _guard()
    if "w" not in mode or not guard.protects(file, "b" not in mode):
        return plain(file, mode, *args, **kwargs)
    stream = plain(guard.scratch_path(file), mode, *args, **kwargs)
    guard.redirected[stream] = real_path(file)
    return stream


def _rename(plain: Function, /, src: Any, dst: Any, **_: Any) -> None:
    guard = _guard()
    if real_path(dst) in guard.kept_folders:
        _remove_tree(shutil.rmtree, src)
    elif guard.protects(dst):
        if real_path(src) in guard.created:
            os.unlink(src)
    elif os.path.isfile(src) and guard.keeps(src):
        shutil.copy(src, dst)
    else:
        plain(src, dst)


def _remove_tree(plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
    if os.path.isdir(path) and _guard().keeps(path):
        _guard().kept_folders.update(folder for folder, _, _ in os.walk(real_path(path)))
    else:
        plain(path, *args, **kwargs)


def _make_folder(plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
    if real_path(path) not in _guard().kept_folders or not os.path.isdir(path):
        _guard().note_if_new(real_path(path))
        plain(path, *args, **kwargs)


def _remove(plain: Function, /, path: Any, **_: Any) -> None:
    if os.path.islink(path) or not (real_path(path).endswith(MODEL_SUFFIXES) and _guard().protects(path)):
        plain(path)


def _start_helper(plain: Function, /, *args: Any, **kwargs: Any) -> Any:
    # A daemon, such as a progress bar's, may be cut off at exit, so no script saves its model in one.
    thread = next((each for each in args[:1] if isinstance(each, threading.Thread)), None)
    if thread is None or not (thread.daemon or thread.name.startswith("paceline-")):
        _guard().before_helper()
    return plain(*args, **kwargs)


def _open_hdf5(plain: Function, /, file: Any, name: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
    return plain(file, _target_of(name) if mode == "w" else name, mode, *args, **kwargs)


def _target_of(file: Any) -> Any:
    return _guard().scratch_path(file) if _guard().protects(file) else file


def _patch() -> None:
    # A module that is imported later could store a patched function for good.
    for module in ("tarfile", *MODEL_WRITERS):
        importlib.import_module(module)
    _patches.add(_start_helper, "os.system", "subprocess.Popen.__init__", "threading.Thread.start")
    _patches.add(_open, *OPEN, "tarfile.bltn_open")
    _patches.add(_rename, *RENAME)
    _patches.add(_remove, *REMOVE)
    _patches.add(_make_folder, "os.mkdir")
    _patches.add(_remove_tree, "shutil.rmtree")
    for writers in MODEL_WRITERS.values():
        _patches.redirect(_target_of, writers)
    if "h5py" in sys.modules:
        _patches.add(_open_hdf5, "h5py.File.__init__")
