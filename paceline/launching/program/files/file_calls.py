"""Patch Python's file functions in a process of a copy, to record its files and to let its setup be repeated."""

import contextlib
import functools
import inspect
import io
import os
import shutil
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import IO, Any

from paceline.launching.program.files import hiding
from paceline.launching.program.files.inputs import InputChanged, Inputs
from paceline.launching.program.files.journal import Journal, upwards
from paceline.launching.program.files.outputs import WEIGHTS, Outputs
from paceline.launching.program.files.place import OWNER, TRAINING, Place, is_inside
from paceline.utils.file_patches import MODEL_WRITERS, OPEN, REMOVE, RENAME, FilePatches, Function

EARLIER_SCRIPT = "paceline.launching.program.files.earlier_script"

IN_BETWEEN = (__name__, FilePatches.__module__, "os", "collections.abc")
"""The modules whose frames lie between a handler and the code that reads a variable."""

current: FileCalls | None = None
"""The instance of this process, if it belongs to a program whose files are recorded."""


def start(channel_folder: str, after_import: Callable[[str, Function], None], repeating: Mapping[str, str]) -> None:
    """Patch this process, just before its script runs.

    If the script was edited, the process is replaced by one that runs the earlier text. The variables in `repeating`
    tell that one that it is no new process.
    """
    global current
    current = FileCalls(Place.read(channel_folder), channel_folder)
    current.install(after_import)
    script = sys.argv[0]
    if script.endswith(".py") and current.is_edited(script):
        interpreter = sys.orig_argv[: -len(sys.argv)]
        os.execve(sys.executable, [*interpreter, "-m", EARLIER_SCRIPT, *sys.argv], {**os.environ, **repeating})


class FileCalls:
    """The handlers of the patched functions, and the component of a checkpoint that has the lengths of the logs.

    Attributes:
        before_saving_model: Is called before the main thread writes weights, and may raise to prevent that.
    """

    def __init__(self, place: Place, channel_folder: str) -> None:
        self.before_saving_model: Callable[[], object] = lambda: None
        self._place = place
        self._channel_folder = channel_folder
        self._journal = journal = Journal(place.records, place.project)
        self._inputs = Inputs(place, journal)
        self._outputs = Outputs(place, journal)
        self._hiding = hiding.Hiding(place, journal, channel_folder)
        self._patches = FilePatches()
        self._has_reached_loop = False
        self._is_training = False
        self._streams: weakref.WeakKeyDictionary[IO[Any], str] = weakref.WeakKeyDictionary()
        """The files that the owner has opened for writing."""
        self._appended = set(self._outputs.appended())
        self._results = self._outputs.of_training()
        self._has_read_results = False
        self._saved_sizes: dict[str, int] | None = None
        self._touched: set[str] = set()
        """What this process has written or deleted. Only its first call on a path can repeat another process's."""
        self._made: set[str] = set()
        """The folders that this process has created, or believes it has."""
        self._private: dict[str, str] = {}
        """The files that a further copy's setup has written in place of the owner's."""

    def install(self, after_import: Callable[[str, Function], None]) -> None:
        """Patch the functions for the rest of the process."""
        patches = self._patches
        patches.add(self._open, *OPEN)
        patches.add(self._open_code, "io.open_code")
        patches.add(self._get_code, "importlib.machinery.SourceFileLoader.get_code")
        patches.add(self._remove, *REMOVE, "os.rmdir", "shutil.rmtree")
        patches.add(self._rename, *RENAME)
        patches.add(self._make_folder, "os.mkdir")
        patches.add(self._get_variable, "os._Environ.__getitem__")
        self._hiding.install(patches)
        for module, writers in MODEL_WRITERS.items():
            after_import(module, functools.partial(patches.redirect, self._for_native_writer, writers))

    # The life of a copy -----------------------------------------------------------------------------------------------

    @property
    def _is_in_setup(self) -> bool:
        """Another process of the copy may be the one that trains."""
        self._is_training = self._is_training or os.path.exists(os.path.join(self._channel_folder, TRAINING))
        return not self._is_training

    @property
    def _spares_owner(self) -> bool:
        return self._place.guards_outputs and not self._place.is_owner and self._is_in_setup

    def is_edited(self, script: str) -> bool:
        with self._patches.bypassed():
            return self._for_reading(script) != script

    def on_joining(self) -> None:
        """Give the owner back what this copy's shell commands have deleted, before it goes on."""
        with self._patches.bypassed():
            hiding.mark_joined(Path(self._channel_folder))
            if self._spares_owner and not self._outputs.is_owner_in_setup:
                self._outputs.put_back_missing()

    def on_loop(self) -> None:
        """Show the program all of its files, because it has reached its loop and will not choose its start again."""
        self._has_reached_loop = True
        self._hiding.end()

    def on_failed_check(self) -> None:
        """Keep every later setup from continuing with what training has saved so far."""
        with self._patches.bypassed():
            self._journal.add("failed check", self._place.copy, value=time.time_ns())

    def give_up_start(self) -> bool:
        """Return whether the program's error may come from the run's own files, and then leave it to the supervisor.

        The caller must end the process at once, before the run hears of that error.
        """
        with self._patches.bypassed():
            return not self._has_reached_loop and hiding.withdraw_joining(Path(self._channel_folder))

    def begin_training(self, continues: bool) -> None:
        """End the setup. `continues` is whether the run resumes at a saved position, and not at its beginning.

        Raises:
            OSError: The run's files cannot be put back.
        """
        if self._is_training:
            return
        with self._patches.bypassed():
            self._flush()
            if self._place.is_owner and self._place.guards_outputs:
                self._put_back(continues)
                self._journal.add("training", OWNER, value=[time.time_ns(), self.state_dict()["sizes"]])
            else:
                self._outputs.put_back()
            self._is_training = True
            with contextlib.suppress(OSError):
                Path(self._channel_folder, TRAINING).touch()

    def _put_back(self, continues: bool) -> None:
        results = self._results
        streams = self._open_streams()
        in_use = {path for stream, path in streams.items() if not isinstance(stream, io.TextIOBase)}
        stored = self._saved_sizes if continues else self._journal.first_sizes
        sizes = {self._journal.absolute(path): size for path, size in (stored or {}).items()}
        # A worker that replaces a killed one continues at its step. So does a program that loads its own results.
        repeats_nothing = stored is None or (self._has_read_results and not continues)
        if repeats_nothing:
            sizes = {path: results[path].size for path in self._appended & results.keys()}
        # A run that starts from its beginning writes all other results again.
        only = None if continues or repeats_nothing else {*sizes, *self._appended}
        self._outputs.put_back(only, in_use)
        self._outputs.shorten(sizes, {path: kept for path, kept in results.items() if os.path.exists(path)})
        for stream, path in streams.items():
            if isinstance(stream, io.TextIOWrapper):
                _continue_at_end(stream, path, results)
                stream.reconfigure(line_buffering=True)  # A kill must not lose the lines of completed epochs.

    def before_restart(self) -> None:
        """Keep the run's files, because this process is about to run its script again. Raises OSError."""
        with self._patches.bypassed():
            self._flush()
            self._outputs.keep()
            Path(self._channel_folder, TRAINING).unlink(missing_ok=True)
            hiding.mark_start(self._place, self._journal, Path(self._channel_folder))

    def state_dict(self) -> dict[str, Any]:
        """Return the lengths of the text files that are open, or are appended to."""
        self._flush()
        logs = {path for stream, path in self._open_streams().items() if isinstance(stream, io.TextIOBase)}
        sizes = {}
        for path in logs | self._appended:
            with contextlib.suppress(OSError):
                sizes[self._journal.stored(path)] = os.path.getsize(path)
        return {"sizes": sizes}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._saved_sizes = state["sizes"]

    def _open_streams(self) -> dict[IO[Any], str]:
        streams = [reference() for reference in self._streams.keyrefs()]  # Other threads may be adding some.
        return {stream: self._streams[stream] for stream in streams if stream is not None and _is_open(stream)}

    def _flush(self) -> None:
        for stream in self._open_streams():
            with contextlib.suppress(OSError, ValueError):  # The program gets that error at its own next write.
                stream.flush()

    # Which file a call gets -------------------------------------------------------------------------------------------

    def _for_reading(self, file: Any) -> Any:
        """Code may be imported at any time, but a file that the loop reads is meant to have its present content."""
        if (path := self._place.own_path(file)) is None or not (self._is_in_setup or path.endswith(".py")):
            return file
        if path in self._private:
            return self._private[path]
        self._hiding.raise_if_hidden(file)
        self._has_read_results |= path in self._results and path not in self._touched
        try:
            version = self._inputs.first_version(path)
        except InputChanged as changed:
            raise self._refusal(str(changed)) from None
        return file if version == path else version

    def _refusal(self, name: str) -> Exception:
        from paceline.errors import ACCEPT_FIX
        from paceline.launching.program.channel import Channel  # Most processes start sooner without it.

        what = f"{name} has changed since the run began, so the program cannot start again"
        return Channel(Path(self._channel_folder)).refuse(what, f"restore it, and resume. {ACCEPT_FIX}")

    def _for_writing(self, path: str, mode: str) -> str:
        """Record a write to `path`, and return the file that gets it."""
        if path.endswith(WEIGHTS) and threading.current_thread() is threading.main_thread():
            self.before_saving_model()
        is_replaced = not set(mode).isdisjoint("wx")
        is_kept = path in self._results or self._hiding.hides(path)
        self._hiding.show(path)
        reads_content = "+" in mode and not is_replaced
        if self._spares_owner and not reads_content and self._is_left_to_owner(path):
            return self._private_file(path, is_whole=is_replaced or path in self._touched)
        if is_replaced and is_kept and path not in self._touched and self._is_in_setup:
            with contextlib.suppress(OSError):
                if "x" in mode or os.stat(path).st_nlink > 1:  # The kept file may be a link to this one.
                    os.unlink(path)
        self._touched.add(path)
        if self._place.copy not in self._journal.written.get(path, ()):
            self._journal.add("wrote", self._place.copy, path, not os.path.lexists(path))
        return path

    def _for_native_writer(self, file: Any) -> Any:
        if (path := self._place.own_path(file)) is None:
            return file
        target = self._for_writing(path, "w")
        return file if target == path else target

    def _is_left_to_owner(self, path: str) -> bool:
        """Return whether the owner writes this file, or has deleted its folder only for a moment."""
        self._journal.refresh()
        folder = os.path.dirname(path)
        is_being_cleared = not os.path.isdir(folder) and not self._journal.removed.keys().isdisjoint(upwards(folder))
        return is_being_cleared or OWNER in self._journal.written.get(path, ())

    def _private_file(self, path: str, is_whole: bool) -> str:
        """Return a file to write in place of the owner's. If it `is_whole`, this process then reads it too."""
        folder = os.path.join(self._channel_folder, f"private-{os.getpid()}{os.path.dirname(path)}")
        os.makedirs(folder, exist_ok=True)
        private = os.path.join(folder, os.path.basename(path))
        if is_whole:
            self._private[path] = private
        return private

    def _is_deleted_already(self, path: str) -> bool:
        """Return whether an earlier start or another copy has made this deletion, which would now fail."""
        if path in self._touched or os.path.lexists(path) or not self._place.guards_outputs:
            return False
        journal = self._journal
        journal.refresh()
        was_result = path in journal.written or path in journal.made
        return path in journal.removed and (was_result or (journal.removed[path] and self._is_in_setup))

    def _is_renamed_already(self, source: str, target: str) -> bool:
        """Return whether a setup has moved an earlier run's files away. To repeat that would replace them."""
        journal = self._journal
        journal.refresh()
        is_of_run = source in journal.written or source in journal.made or not os.path.lexists(source)
        is_repeated = (source, target) in journal.renamed and source not in self._touched
        return is_repeated and is_of_run and self._place.guards_outputs

    # The handlers, which get the plain function and its arguments -----------------------------------------------------

    def _open(self, plain: Function, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(mode, str) or kwargs.get("opener") is not None:  # `tempfile` names only a folder here.
            return plain(file, mode, *args, **kwargs)
        if set(mode).isdisjoint("wax+"):
            is_code = isinstance(file, str | os.PathLike) and str(file).endswith(".py")
            return plain(self._for_reading(file) if is_code or self._is_in_setup else file, mode, *args, **kwargs)
        path = self._place.own_path(file)
        if path is None or (os.path.exists(path) and not os.path.isfile(path)):
            stream = plain(file, mode, *args, **kwargs)
            if self._place.is_owner and self._is_in_setup and "paceline-replay-" in str(file):
                self._streams[stream] = str(file)  # `FileGuard` moves it to the program's file when the replay ends.
            return stream
        target = self._for_writing(path, mode)
        stream = plain(file if target == path else target, mode, *args, **kwargs)
        if self._place.is_owner and self._place.guards_outputs:
            self._streams[stream] = path
            if "a" in mode and isinstance(stream, io.TextIOWrapper):
                self._watch_appends(stream, path)
        return stream

    def _watch_appends(self, stream: Any, path: str) -> None:
        raw = stream.buffer.raw
        descriptor = raw.fileno()

        def write(data: Any) -> int:
            with self._patches.bypassed():
                self._outputs.on_append(path, os.fstat(descriptor).st_size, len(data))
            return os.write(descriptor, data)

        raw.write = write  # The stream's buffer calls this.
        self._appended.add(path)

    def _open_code(self, plain: Function, /, path: str) -> Any:
        return plain(self._for_reading(path) if isinstance(path, str) and path.endswith(".py") else path)

    def _get_code(self, plain: Function, /, loader: SourceFileLoader, fullname: str) -> Any:
        path = loader.get_filename(fullname)
        if (version := self._for_reading(path)) == path:
            return plain(loader, fullname)
        return loader.source_to_code(Path(version).read_bytes(), path)

    def _get_variable(self, plain: Function, /, variables: Any, key: Any) -> Any:
        if not self._is_training and isinstance(key, str) and self._is_read_by_program():
            self._inputs.on_variable(key)
        return plain(variables, key)

    def _is_read_by_program(self) -> bool:
        """Return whether the program or its Hydra settings ask for a variable. A library may be copying them all."""
        frame = inspect.currentframe()
        while frame is not None and frame.f_globals.get("__name__") in IN_BETWEEN:
            frame = frame.f_back
        if frame is None:
            return False
        file = frame.f_code.co_filename
        return "omegaconf" in file or (file.endswith(".py") and self._place.own_path(file) is not None)

    def _remove(self, plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
        if (own := self._place.own_path(path)) is None:
            plain(path, *args, **kwargs)
            return
        if not (self._is_deleted_already(own) or (self._spares_owner and self._is_deleted_by_owner(own))):
            if os.path.lexists(own):  # The entry comes first, because another copy may make the same call right now.
                self._journal.add("removed", self._place.copy, own, self._is_in_setup)
            plain(path, *args, **kwargs)
        elif private := self._private.pop(own, None):
            Path(private).unlink(missing_ok=True)
        self._touched.add(own)
        self._made = {folder for folder in self._made if not is_inside(folder, own)}

    def _is_deleted_by_owner(self, path: str) -> bool:
        """Return whether a further copy must leave this deletion to the owner, whose new files it would delete too."""
        journal = self._journal
        journal.refresh()
        if OWNER in journal.written.get(path, ()) or OWNER in journal.made.get(path, ()):
            return True
        is_own = self._place.copy in journal.made.get(path, ())
        has_project = is_inside(path, self._place.project)
        return os.path.isdir(path) and not is_own and (has_project or path in journal.removed)

    def _rename(self, plain: Function, /, src: Any, dst: Any, **kwargs: Any) -> None:
        source = self._place.own_path(src)
        target = self._place.own_path(dst)
        if target is None:
            plain(src, dst, **kwargs)
            return
        if source in self._private:
            plain(self._private.pop(source), self._private_file(target, is_whole=True))
            return
        is_in_setup = self._is_in_setup
        if source is not None and is_in_setup and self._is_renamed_already(source, target):
            self._touched.add(source)
            return
        if os.path.isdir(src):
            plain(src, dst, **kwargs)
            self._journal.add("made", self._place.copy, target)
        elif (file := self._for_writing(target, "w")) == target:
            plain(src, dst, **kwargs)
        else:
            shutil.move(src, file)
        if source is not None:
            self._journal.add("removed", self._place.copy, source, is_in_setup)
            if is_in_setup and not self._journal.written.get(source) and source not in self._journal.made:
                self._journal.add("renamed", self._place.copy, source, self._journal.stored(target))

    def _make_folder(self, plain: Function, /, path: Any, *args: Any, **kwargs: Any) -> None:
        own = self._place.own_path(path)
        if own is None:
            plain(path, *args, **kwargs)
            return
        if not os.path.lexists(own) and os.path.isdir(os.path.dirname(own)):
            self._journal.add("made", self._place.copy, own)
        try:
            plain(path, *args, **kwargs)
        except FileExistsError:
            self._journal.refresh()
            is_left_to_owner = self._spares_owner and not self._touched.isdisjoint(upwards(own))
            is_of_run = (own in self._journal.made or is_left_to_owner) and self._place.guards_outputs
            if self._hiding.hides(own):
                os.utime(own)  # All processes of this start see it from now on.
            elif own in self._made or not (is_of_run and os.path.isdir(own)):
                raise
        self._made.add(own)


def _is_open(stream: IO[Any]) -> bool:
    try:
        return not stream.closed
    except ValueError:  # The program has detached its buffer.
        return False


def _continue_at_end(stream: io.TextIOWrapper, path: str, results: Mapping[str, object]) -> None:
    """Let a stream that the setup has opened write after the content that was put back."""
    status = os.fstat(stream.fileno())
    same_files = (each for each in (path, *results) if os.path.exists(each))
    found = next((each for each in same_files if os.path.samestat(status, os.stat(each))), None)
    if found is None and os.path.exists(path) and not status.st_nlink:  # A shell command has deleted its file.
        descriptor = os.open(path, os.O_RDWR | (os.O_APPEND if "a" in stream.mode else 0))
        os.dup2(descriptor, stream.fileno(), inheritable=False)
        os.close(descriptor)
    elif found not in results:
        return
    stream.seek(0, os.SEEK_END)
