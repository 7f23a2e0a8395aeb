"""Save the objects that a loop creates, such as a dataclass with the best result, or a list of named tuples.

A resumed script lacks them, so they are described as plain data and built again. Nothing is pickled: only classes of
the script itself are instantiated, and none of their code runs.
"""

import abc
import argparse
import ast
import functools
import itertools
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any, Generic

import numpy as np
from torch import Tensor

from paceline.model.serialization.state_dicts import is_storable
from paceline.train.resume.attribute_views import attributes_of
from paceline.train.resume.library_objects import SIMPLE
from paceline.train.resume.script_frames import ScriptCode

SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set)}
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
RECORDS = (SimpleNamespace, argparse.Namespace)
NEUTRAL_BASES = (object, abc.ABC, Generic)
MAX_DEPTH = 20

Description = list[Any]
"""The kind of a value, followed by its parts. Checkpoints store it."""


class NotBuildableError(Exception):
    """A value has a part that cannot be described, or whose class the script no longer has."""


def describe(thing: Any, code: ScriptCode, paths: Mapping[int, str], depth: int = 0) -> Description:
    """Return a description of a value. Raises NotBuildableError.

    Args:
        thing: The value.
        code: Tells the script's classes from others.
        paths: By id, the names of the objects that a resumed script will have too. They are only referred to.
        depth: The number of objects and containers around the value.
    """
    kind = type(thing)
    if kind in SIMPLE or kind is bytes or _is_array(thing):
        return ["value", thing]
    if id(thing) in paths:
        return ["reference", paths[id(thing)]]
    if issubclass(kind, PurePath):
        return ["path", str(thing)]
    if kind is itertools.count:
        return ["count", repr(thing).removeprefix("count(").removesuffix(")")]
    if depth > MAX_DEPTH:  # It may contain itself.
        raise NotBuildableError

    def parts(items: Any) -> list[Description]:
        return [describe(item, code, paths, depth + 1) for item in list(items)]

    if kind in SEQUENCES.values():
        return [kind.__name__, parts(thing)]
    if kind is deque:
        return ["deque", parts(thing), thing.maxlen]
    if kind in MAPPINGS.values():
        items = dict(thing)
        return [kind.__name__, parts(items.keys()), parts(items.values())]
    if issubclass(kind, tuple) and kind.__module__ in code:
        return ["named tuple", _name_of(kind), parts(thing)]
    if _is_record(kind, code):
        attributes = dict(attributes_of(thing))
        return ["object", _name_of(kind), list(attributes), parts(attributes.values())]
    raise NotBuildableError


class Builder:
    """Builds the values that `describe` has described.

    Args:
        code: Tells the script's classes from others.
        objects: By name, the objects that descriptions refer to.
    """

    def __init__(self, code: ScriptCode, objects: Mapping[str, Any]) -> None:
        self._code = code
        self._objects = objects
        self._shared = set(map(id, objects.values()))

    @functools.cached_property
    def _classes(self) -> dict[str, type]:
        """All classes are searched, because one that a function defines has no importable name."""
        found = (kind for kind in _subclasses(object) if kind in RECORDS or str(kind.__module__) in self._code)
        return {_name_of(kind): kind for kind in found}

    def build(self, description: Description, now: Any) -> Any:
        """Return the described value. Raises NotBuildableError.

        The variable's value `now` is updated in place if it is of the same type, because it may have other references.
        """
        match description:
            case ["value", value]:
                return value
            case ["reference", path] if path in self._objects:
                return self._objects[path]
            case ["path", text]:
                return Path(text)
            case ["count", arguments]:
                return itertools.count(*ast.literal_eval(f"({arguments},)"))
            case ["list", items] if type(now) is list:
                now[:] = self._build_all(items, now)
                return now
            case ["deque", items, limit]:
                queue = now if type(now) is deque else deque(maxlen=limit)
                queue.clear()
                queue.extend(self._build_all(items))
                return queue
            case [kind, items] if kind in SEQUENCES:
                return SEQUENCES[kind](self._build_all(items))
            case [kind, key_descriptions, values] if kind in MAPPINGS:
                mapping = now if isinstance(now, dict) else MAPPINGS[kind]()
                keys = self._build_all(key_descriptions)
                built = self._build_all(values, [mapping.get(key) for key in keys])
                mapping.clear()
                _fill(mapping, keys, built)
                return mapping
            case ["named tuple", name, items] if name in self._classes:
                return tuple.__new__(self._classes[name], self._build_all(items))
            case ["object", name, names, values]:
                is_reusable = _name_of(type(now)) == name and id(now) not in self._shared
                thing = now if is_reusable else self._blank(name)
                attributes = attributes_of(thing)
                _fill(attributes, names, self._build_all(values, [attributes.get(each) for each in names]))
                return thing
        raise NotBuildableError

    def _build_all(self, descriptions: list[Description], present: Iterable[Any] = ()) -> list[Any]:
        padded = itertools.chain(present, itertools.repeat(None))
        return [self.build(each, now) for each, now in zip(descriptions, padded, strict=False)]

    def _blank(self, name: str) -> Any:
        kind = self._classes.get(name)
        if kind is None or not _is_record(kind, self._code):
            raise NotBuildableError
        return kind() if kind in RECORDS else object.__new__(kind)


def _fill(mapping: Any, keys: list[Any], values: list[Any]) -> None:
    for key, value in zip(keys, values, strict=True):
        mapping[key] = value


def _is_array(thing: Any) -> bool:
    if issubclass(type(thing), Tensor):
        is_trained = thing.requires_grad and thing.is_leaf
        return not (is_trained or hasattr(thing, "to_local")) and is_storable(thing)
    return issubclass(type(thing), np.ndarray | np.generic) and is_storable(thing)


def _is_record(kind: type, code: ScriptCode) -> bool:
    """Return whether the attributes are all of an instance's state, because no library's class is among its bases."""
    return kind in RECORDS or (
        kind is not object and all(base in NEUTRAL_BASES or base.__module__ in code for base in kind.__mro__)
    )


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _subclasses(kind: type) -> Iterator[type]:
    children: list[type] = type.__subclasses__(kind)
    for each in children:
        yield each
        yield from _subclasses(each)
