"""Replace Python's file functions by handlers, which themselves get the plain functions."""

import contextlib
import functools
import os
import pkgutil
import threading
from collections.abc import Callable, Iterator
from typing import Any

Function = Callable[..., Any]

NATIVE_WRITERS = {
    "torch": {"torch.serialization._open_zipfile_writer": 0, "torch._C.ScriptModule.save": 1},
    "safetensors.torch": {"safetensors.torch.serialize_file": 1},
    "safetensors.numpy": {"safetensors.numpy.serialize_file": 1},
}
"""By module, the functions that write a model without Python's `open`, and the position of its path."""


class Patches:
    """A set of patches that last as long as the process. While a thread is in one handler, it bypasses all of them."""

    def __init__(self) -> None:
        self._thread = threading.local()

    def add(self, name: str, handler: Function) -> None:
        """Replace the function with this dotted name. The handler gets the plain function, and then its arguments."""
        owner_name, _, attribute = name.rpartition(".")
        owner = pkgutil.resolve_name(owner_name)
        plain = getattr(owner, attribute)

        def call(*args: Any, **kwargs: Any) -> Any:
            is_relative = any(value is not None for key, value in kwargs.items() if key.endswith("dir_fd"))
            if is_relative or getattr(self._thread, "is_bypassing", False):
                return plain(*args, **kwargs)
            self._thread.is_bypassing = True
            try:
                return handler(plain, *args, **kwargs)
            finally:
                self._thread.is_bypassing = False

        # A built-in function that a class stores, as in `_unlink = os.unlink`, must not become a method.
        patched = functools.update_wrapper(call if hasattr(plain, "__get__") else functools.partial(call), plain)
        setattr(owner, attribute, patched)
        for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if owner is os and plain in capable:
                capable.add(patched)

    @contextlib.contextmanager
    def bypassed(self, is_bypassing: bool = True) -> Iterator[None]:
        """Give this thread the plain functions for a while. With False, a handler gets the patched ones."""
        before = getattr(self._thread, "is_bypassing", False)
        self._thread.is_bypassing = is_bypassing
        try:
            yield
        finally:
            self._thread.is_bypassing = before


class Entries(contextlib.AbstractContextManager["Entries"], Iterator[os.DirEntry[Any]]):
    """Stands for the iterator of `os.scandir`, in a handler that leaves entries out."""

    def __init__(self, entries: list[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
