"""Find the objects that a script's variables hold, directly or through other objects and containers."""

import argparse
import enum
import functools
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from paceline.train.resume import object_registry
from paceline.train.resume.attribute_views import MAX_ITEMS, attributes_of, class_attributes, function_state
from paceline.train.resume.library_objects import LibraryObjects
from paceline.train.resume.script_frames import ScriptCode, Values

MAX_DEPTH = 8
MAX_SCOPES = 20_000
MAPPINGS = (dict, OrderedDict, defaultdict)
MODULE_INTERNALS = vars(nn.Module()).keys() - {"training"}


class Items(dict[str, Any]):
    """A copy of a container's items. Their state can be restored, but they cannot be replaced."""


class NestedScopes:
    """Names each object by its path, such as "script.train: trainer.budget". `is_plain` values are not searched."""

    def __init__(
        self, code: ScriptCode, is_plain: Callable[[Any], bool], libraries: LibraryObjects | None = None
    ) -> None:
        self._libraries = libraries
        self._code = code
        self._is_plain = is_plain
        self._paths: dict[int, str] = {}
        """Each object's first path. An alias that the loop adds later does not exist yet on resume."""
        self.identities: dict[str, int] = {}
        """The id of the object behind each scope that `find` has returned last."""
        self.datasets: set[str] = set()
        """Those of these scopes that belong to a dataset."""

    def find(self, roots: Mapping[str, Values], wanted: Collection[str] = ()) -> dict[str, Values]:
        """Return `roots` and the scopes inside them. An object occurs once, and also under its `wanted` paths."""
        found = dict(roots)
        seen = {id(values) for values in roots.values()}
        queue = deque(child for scope, values in roots.items() for child in _children(f"{scope}: ", values, 1))
        aliases: deque[tuple[str, Any, int]] = deque()
        required = {path[:end] for path in wanted for end, letter in enumerate(path + ".") if letter == "."}
        paths: dict[int, str] = {}
        self.identities = {}
        self.datasets = set()
        while (queue or aliases) and len(found) < MAX_SCOPES:
            may_defer = bool(queue)
            path, thing, depth = entry = (queue or aliases).popleft()
            if path not in required:
                if id(thing) in seen:
                    continue
                if may_defer and self._paths.get(id(thing), path) != path:
                    aliases.append(entry)
                    continue
            if (values := self._open(thing, depth, path in required)) is None:
                continue
            seen.add(id(thing))
            paths.setdefault(id(thing), path)
            found[path] = values
            self.identities[path] = id(thing)
            if issubclass(type(thing), Dataset):
                self.datasets.add(path)
            if depth < MAX_DEPTH:
                queue += _children(f"{path}.", values, depth + 1)
                if issubclass(type(thing), nn.Module):
                    layers = {name: layer for name, layer in thing.named_modules() if name and self.is_own(layer)}
                    queue += _children(f"{path}.layers/", layers, depth + 1)
        self._paths = paths
        return found

    def is_own(self, thing: Any) -> bool:
        """Return whether an object's attributes are variables of the script."""
        kind = type(thing)
        is_record = kind in (SimpleNamespace, argparse.Namespace)
        has_attributes = bool(kind.__dictoffset__ or getattr(kind, "__slots__", ()))
        return is_record or (
            kind.__module__ in self._code and has_attributes and not issubclass(kind, type | enum.Enum)
        )

    def is_searched(self, thing: Any, is_required: bool = False) -> bool:
        """Return whether an object's attributes are saved: those of the script's own, and of registered ones."""
        if self.is_own(thing):
            return True
        libraries = self._libraries
        return (
            libraries is not None and (is_required or libraries.is_registered(thing)) and libraries.is_searchable(thing)
        )

    def _open(self, thing: Any, depth: int, is_required: bool) -> Values | None:
        kind = type(thing)
        if issubclass(kind, Sampler):
            return None  # a resumed run repeats the shuffles
        if depth > 1 and issubclass(kind, (Dataset, DataLoader, Optimizer, *object_registry.KINDS)):
            return None
        if self.is_searched(thing, is_required):
            return attributes_of(thing)
        if issubclass(kind, type | FunctionType | MethodType | functools.partial):
            return self._open_definition(thing, is_required)
        if issubclass(kind, nn.Module):
            return Items()
        if kind not in (list, tuple, *MAPPINGS) or len(thing) > MAX_ITEMS:
            return None
        if not is_required and self._is_plain(thing):
            return None
        if kind not in MAPPINGS:
            return Items({str(index): item for index, item in enumerate(thing)})
        if "params" in thing and "lr" in thing:
            return None  # an optimizer's param group
        if all(type(key) is str for key in list(thing)):
            return thing
        return Items({str(key): item for key, item in list(thing.items()) if type(key) in (int, str)})

    def _open_definition(self, thing: Any, is_required: bool) -> Values | None:
        """Return the state that a class or a function of the script keeps, or what a callable wraps."""
        if isinstance(thing, MethodType):
            return Items({"self": thing.__self__}) if self.is_own(thing.__self__) else None
        if isinstance(thing, functools.partial):
            return Items({"func": thing.func, **{str(index): each for index, each in enumerate(thing.args)}})
        if str(thing.__module__) not in self._code or isinstance(thing, enum.EnumMeta):
            return None
        values = class_attributes(thing) if isinstance(thing, type) else function_state(thing)
        return values if values or is_required else None


def variables(values: Values) -> list[tuple[str, Any]]:
    """Return a scope's variables, without the internals of Python and `nn.Module`."""
    return [item for item in list(values.items()) if not item[0].startswith("__") and item[0] not in MODULE_INTERNALS]


def _children(prefix: str, values: Values, depth: int) -> Iterator[tuple[str, Any, int]]:
    return ((prefix + name, thing, depth) for name, thing in variables(values))
