"""Pickle closures and notebook functions by value. These pickles pass only over the private control socket."""

import functools
import io
import pickle
import sys
from collections.abc import Container
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

from paceline.errors import ScriptError
from paceline.utils.log import ignoring_errors


def dumps(function: Any, names: dict[str, Any], known: Container[str]) -> bytes:
    """Pickle a function and those globals in `names` that can be pickled. Functions and classes that the child also
    defines (`known`) are pickled by name. Raises ScriptError if the function cannot be pickled."""
    with ignoring_errors("pickling the train function with all its globals"):
        return _dumps((function, names), known)
    good = {}
    for name, value in names.items():
        with ignoring_errors("pickling a global variable"):
            _dumps(value, known)
            good[name] = value
    try:
        return _dumps((function, good), known)
    except Exception as error:
        raise ScriptError(
            f"{getattr(function, '__name__', repr(function))} cannot be sent to other processes: "
            f"{type(error).__name__}: {error}",
            "create the objects that it uses inside the function, or define it at the top level of a script",
        ) from None


def loads(data: bytes) -> Any:
    """Unpickle the function, and install its globals in the main module, which is created if no script was loaded."""
    if sys.modules["__main__"].__name__ == "__main__":
        sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    function, names = pickle.loads(data)
    _main_globals().update(names)
    return function


def lookup(module: str, name: str) -> Any:
    """Resolve a dotted name in a loaded module, or return None."""
    return functools.reduce(lambda place, part: getattr(place, part, None), name.split("."), sys.modules.get(module))


def _dumps(value: Any, known: Container[str]) -> bytes:
    buffer = io.BytesIO()
    _Pickler(buffer, known).dump(value)
    return buffer.getvalue()


class _Pickler(cloudpickle.Pickler):
    """Binds pickled functions to the child's main module."""

    def __init__(self, file: io.BytesIO, known: Container[str]) -> None:
        super().__init__(file)
        self._known = known
        # Functions of the main module must share its globals in the child too.
        self.globals_ref[id(_main_globals())] = _MainGlobals()

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, FunctionType | type) and obj.__module__ == "__main__":
            name = obj.__qualname__
            if name.partition(".")[0] in self._known and lookup("__main__", name) is obj:
                return name
        return super().reducer_override(obj)


class _MainGlobals:
    """Unpickles as the globals of the receiving process's main module."""

    def __reduce__(self) -> Any:
        return _main_globals, ()


def _main_globals() -> dict[str, Any]:
    return vars(sys.modules["__main__"])
