"""Tell the script's own code and objects from those of libraries, and find the names that its functions use."""

import contextlib
import dataclasses
import dis
import functools
import os
import sys
import threading
from collections.abc import Iterator
from itertools import chain
from types import CodeType, SimpleNamespace
from typing import Any

from torch import Tensor

NEVER_ENTERED = frozenset({"torch", "paceline", *sys.stdlib_module_names}) - {"__main__"}
"""The packages whose objects hold no state of the script."""

KERNEL_LIBRARIES = frozenset({"triton", "liger_kernel"})
"""They are often built from source. Their variables are caches that a first pass fills, and no trial may empty."""

_SHARED_WITH_THREADS = frozenset({"_thread", "threading", "queue", "multiprocessing", "concurrent"})


def is_script_class(kind: type) -> bool:
    """Return whether the user has written a class, rather than installed it."""
    return is_script(kind.__module__)


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def enclosed_variables(function: Any) -> dict[str, Any]:
    """Return the variables that a function takes from the functions around it."""
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # It has no value yet.
            variables[name] = cell.cell_contents
    return variables


@functools.lru_cache(maxsize=4096)
def global_names(code: CodeType) -> list[str]:
    """Return the global variables that a function reads or assigns."""
    instructions = chain.from_iterable(map(dis.get_instructions, nested_code(code)))
    return [each.argval for each in instructions if each.opname.endswith("_GLOBAL")]


def is_entered(value: object, packages: set[str]) -> bool:
    """Return whether a snapshot includes an object's attributes, given the packages of the model's modules.

    Other libraries' objects, such as a trainer or a logger, and those that threads share must keep their state.
    """
    kind = type(value)
    if issubclass(kind, Tensor | type | threading.local) or not kind.__dictoffset__:
        return False
    if kind is not SimpleNamespace:
        package = package_of(kind.__module__)
        is_known = package in packages or dataclasses.is_dataclass(kind) or is_script(kind.__module__)
        if package in NEVER_ENTERED or not is_known:
            return False
    return _SHARED_WITH_THREADS.isdisjoint(package_of(each.__module__) for each in set(map(type, vars(value).values())))


def package_of(module: object) -> str:
    """Return the first component of a module's name."""
    return str(module).partition(".")[0]


@functools.cache
def is_script(module: str) -> bool:
    """Return whether a Python module is the user's own, rather than installed."""
    if package_of(module) in KERNEL_LIBRARIES:
        return False
    folders = (getattr(sys.modules.get(module), "__file__", None) or "").split(os.sep)
    return package_of(module) not in NEVER_ENTERED and {"site-packages", "dist-packages"}.isdisjoint(folders)
