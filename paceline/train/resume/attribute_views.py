"""Show state that lives outside an object's `__dict__` as a dict: slots, class attributes and a function's closure."""

import contextlib
import functools
from collections.abc import Callable
from types import FunctionType, MemberDescriptorType
from typing import Any

from paceline.train.resume.script_frames import Values

MAX_ITEMS = 1000
"""A longer container of objects is considered data, and is not searched."""


class View(dict[str, Any]):
    """A copy of some variables. Setting an item also assigns the variable."""

    def __init__(self, values: Values, assign: Callable[[str, Any], object]) -> None:
        super().__init__(values)
        self._assign = assign

    def __setitem__(self, name: str, value: Any) -> None:
        if name not in self or self[name] is not value:
            self._assign(name, value)
        super().__setitem__(name, value)


def attributes_of(thing: Any) -> Values:
    """Return an object's attributes, including its slots, and the items of a dict that has names for keys."""
    if issubclass(type(thing), dict) and len(thing) <= MAX_ITEMS and all(type(key) is str for key in dict.keys(thing)):
        return _items_and_attributes(thing)
    slots = [each for base in type(thing).__mro__ if "__slots__" in vars(base) for each in _slots(base)]
    if not slots:
        values: Values = getattr(thing, "__dict__", {})
        return values
    values = dict(getattr(thing, "__dict__", {}))
    for slot in slots:
        with contextlib.suppress(AttributeError):  # It is unset.
            values[slot.__name__] = slot.__get__(thing)
    return View(values, functools.partial(object.__setattr__, thing))  # A frozen dataclass refuses `setattr`.


def _items_and_attributes(thing: Any) -> Values:
    attributes = getattr(thing, "__dict__", {})

    def assign(name: str, value: Any) -> None:
        if name in attributes:
            attributes[name] = value
        if name not in attributes or dict.__contains__(thing, name):  # Some keep each item as an attribute too.
            thing[name] = value

    return View({**dict(dict.items(thing)), **attributes}, assign)


def _slots(kind: type) -> list[MemberDescriptorType]:
    return [each for each in vars(kind).values() if type(each) is MemberDescriptorType]


def class_attributes(kind: type) -> Values:
    """Return the attributes of a class, without its methods and properties."""
    values = {
        name: value
        for name, value in list(vars(kind).items())
        if not (name.startswith("__") or name == "_abc_impl" or hasattr(type(value), "__get__"))
    }
    return View(values, functools.partial(type.__setattr__, kind))


def function_state(function: FunctionType) -> Values:
    """Return what a function keeps between its calls: outer variables, attributes, and default lists and dicts."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    values = {f"default {index}": each for index, each in enumerate(defaults) if type(each) in (list, dict)}
    values |= vars(function)
    for name, cell in cells.items():
        with contextlib.suppress(ValueError):  # The variable is unset.
            values[name] = cell.cell_contents

    def assign(name: str, value: Any) -> None:
        if name in cells:
            cells[name].cell_contents = value
        else:
            vars(function)[name] = value

    return View(values, assign)
