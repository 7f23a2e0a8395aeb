"""Find the variables that a library's load hook would restore, without calling the hook.

A call of the save hook would write whole models at every checkpoint, and may upload or delete files. What it writes is
usually pickled, so it could not travel to another machine either.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from paceline.train.resume.script_frames import LIBRARIES, package_of

MAX_CALL_DEPTH = 3

Assign = Callable[[Any], object]


class HookVariables(dict[str, Any]):
    """The outer variables that a hook and its helper functions use. Setting an item assigns the variable.

    Attributes:
        names: The globals and attributes that their code names.
    """

    def __init__(self, hook: Any) -> None:
        super().__init__()
        self.names: set[str] = set()
        self._assigners: dict[str, Assign] = {}
        if not isinstance(hook, FunctionType | MethodType | functools.partial):
            hook = hook.__call__
        self._add("hook", hook, 0)

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        if name in self._assigners:
            self._assigners[name](value)

    def _add(self, name: str, value: Any, depth: int, assign: Assign | None = None) -> None:
        if depth > MAX_CALL_DEPTH:
            return
        kind = type(value)
        if kind is FunctionType:
            self._add_function(value, depth + 1)
        elif kind is MethodType:
            self._add("self", value.__self__, depth)
            self._add(name, value.__func__, depth)
        elif kind is functools.partial:
            self._add(name, value.func, depth)
            self._add_arguments(value.args, value.keywords, depth)
        elif kind is ModuleType:
            if package_of(value.__name__) not in LIBRARIES:
                self._add_globals(vars(value), self.names, depth + 1)
        elif name not in self:
            self[name] = value
            if assign is not None:
                self._assigners[name] = assign

    def _add_function(self, function: FunctionType, depth: int) -> None:
        if package_of(str(function.__module__)) in LIBRARIES:
            return
        names = _names_in(function.__code__)
        self.names |= names
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # The variable is unset, as an EMA is without its flag.
                self._add(name, cell.cell_contents, depth, functools.partial(setattr, cell, "cell_contents"))
        self._add_globals(function.__globals__, names, depth)
        self._add_arguments(function.__defaults__ or (), function.__kwdefaults__ or {}, depth)

    def _add_globals(self, values: dict[str, Any], names: set[str], depth: int) -> None:
        for name in sorted(names & values.keys()):
            self._add(name, values[name], depth, functools.partial(values.__setitem__, name))

    def _add_arguments(self, positional: Iterable[Any], keywords: Mapping[str, Any], depth: int) -> None:
        for name, value in (*enumerate(positional), *keywords.items()):
            self._add(f"argument {name}", value, depth)


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(each) for each in code.co_consts if isinstance(each, CodeType)))
