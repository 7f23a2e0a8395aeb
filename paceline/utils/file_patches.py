"""Replace Python's file functions by handlers. Every part of paceline that guards a program's files uses this.

A program's first lines may already touch its files, so this module imports no library.
"""

import contextlib
import errno
import functools
import os
import pkgutil
import threading
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

Function = Callable[..., Any]

OPEN = ("builtins.open", "io.open")
REMOVE = ("os.remove", "os.unlink")
RENAME = ("os.rename", "os.replace")


class NativeWriter(NamedTuple):
    """A function that writes a file without Python's `open`, and the position and the name of its path argument."""

    name: str
    position: int
    keyword: str


MODEL_WRITERS = {
    "torch": (
        NativeWriter("torch.serialization._open_zipfile_writer", 0, "name_or_buffer"),
        NativeWriter("torch._C.ScriptModule.save", 1, "filename"),
    ),
    "safetensors.torch": (NativeWriter("safetensors.torch.serialize_file", 1, "filename"),),
    "safetensors.numpy": (NativeWriter("safetensors.numpy.serialize_file", 1, "filename"),),
}
"""By the module that defines them."""


class FilePatches:
    """A set of patches. While a thread is in one of their handlers, it gets the plain functions.

    Args:
        applies: Returns whether the calling thread's calls go to the handlers.
    """

    def __init__(self, applies: Callable[[], bool] = lambda: True) -> None:
        self._applies = applies
        self._thread = threading.local()
        self._undo = contextlib.ExitStack()

    def add(self, handler: Function, *names: str) -> None:
        """Replace the functions with these dotted names. The handler gets the plain one, and then its arguments."""
        for name in names:
            owner_name, _, attribute = name.rpartition(".")
            owner = pkgutil.resolve_name(owner_name)
            plain = getattr(owner, attribute)
            patched = self._wrap(plain, handler)
            setattr(owner, attribute, patched)
            self._undo.callback(setattr, owner, attribute, plain)
            for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
                if owner is os and plain in capable:
                    capable.add(patched)

    def _wrap(self, plain: Function, handler: Function) -> Function:
        @functools.wraps(plain)
        def call(*args: Any, **kwargs: Any) -> Any:
            is_relative = any(value is not None for key, value in kwargs.items() if key.endswith("dir_fd"))
            if is_relative or getattr(self._thread, "is_bypassing", False) or not self._applies():
                return plain(*args, **kwargs)
            self._thread.is_bypassing = True
            try:
                return handler(plain, *args, **kwargs)
            finally:
                self._thread.is_bypassing = False

        # A built-in function that a class stores, as in `_unlink = os.unlink`, must not become a method.
        return staticmethod(call) if isinstance(plain, types.BuiltinFunctionType | staticmethod) else call

    def redirect(
        self, target_of: Callable[[Any], Any], writers: Iterable[NativeWriter], _module: object = None
    ) -> None:
        """Let the writers write to `target_of(path)`. Call this once their module is imported."""

        def write(writer: NativeWriter, plain: Function, /, *args: Any, **kwargs: Any) -> Any:
            position = writer.position
            if len(args) > position:
                args = (*args[:position], target_of(args[position]), *args[position + 1 :])
            elif writer.keyword in kwargs:
                kwargs[writer.keyword] = target_of(kwargs[writer.keyword])
            return plain(*args, **kwargs)

        for writer in writers:
            with contextlib.suppress(AttributeError):  # This version of the library has no such function.
                self.add(functools.partial(write, writer), writer.name)

    def hide(self, is_hidden: Callable[[Any], bool]) -> None:
        """Leave the paths that `is_hidden` selects out of `stat` and of listings. That slows these functions down."""

        def stat(plain: Function, /, path: Any, **kwargs: Any) -> Any:
            if is_path(path) and is_hidden(path):
                raise missing(path)
            return plain(path, **kwargs)

        def is_listed(folder: Any, name: Any) -> bool:
            return isinstance(folder, int) or not is_hidden(os.path.join(folder, name) if folder else name)

        def list_names(plain: Function, /, path: Any = None) -> list[Any]:
            return [name for name in stat(plain, path) if is_listed(path, name)]

        def list_entries(plain: Function, /, path: Any = None) -> _Entries:
            with stat(plain, path) as entries:
                return _Entries([entry for entry in entries if is_listed(path, entry.name)])

        self.add(stat, "os.stat", "os.lstat")
        self.add(list_names, "os.listdir")
        self.add(list_entries, "os.scandir")

    @contextlib.contextmanager
    def bypassed(self, is_bypassing: bool = True) -> Iterator[None]:
        """Give this thread the plain functions for a while. With False, a handler gets the patched ones."""
        before = getattr(self._thread, "is_bypassing", False)
        self._thread.is_bypassing = is_bypassing
        try:
            yield
        finally:
            self._thread.is_bypassing = before

    def remove(self) -> None:
        """Put the plain functions back."""
        self._undo.close()


class _Entries(contextlib.AbstractContextManager["_Entries"], Iterator[os.DirEntry[Any]]):
    """Stands for the iterator of `os.scandir`."""

    def __init__(self, entries: list[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


def is_path(file: object) -> bool:
    """Return whether an argument names a file, unlike a descriptor or a stream."""
    return isinstance(file, str | bytes | os.PathLike)


def real_path(file: Any) -> str:
    """Return the absolute path without links."""
    return os.path.realpath(os.fsdecode(file))


def missing(file: Any) -> FileNotFoundError:
    """Return the error that the system gives for a file that does not exist."""
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(file))
