"""Decide which objects of installed libraries are training state, such as a running average of the weights."""

import itertools
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import ModuleType, NoneType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.train.resume.hook_variables import HookVariables
from paceline.train.resume.script_frames import LIBRARIES, ScriptCode, Values, package_of

LOGGERS = {"wandb", "tensorboardX", "mlflow", "comet_ml", "rich"}
FRAMEWORKS = LIBRARIES - sys.stdlib_module_names - {"transformers"}
"""Their schedulers, callbacks and datasets are saved in other ways. Trainer never calls a callback's `state_dict`."""

SIMPLE = {NoneType, bool, int, float, complex, str}
MAX_DEPTH = 4
MAX_ITEMS = 100


class LibraryObjects:
    """Knows the objects that have a `state_dict`, and those that the script has *registered* with its library.

    A registered object is one that a load hook uses, or a callback with tensors. It is saved whatever its size, and
    through its attributes if it has no `state_dict`.

    Attributes:
        hooks: The functions that the library calls when it loads one of its own checkpoints.
        callbacks: The callbacks whose state the library does not save.
    """

    def __init__(self, code: ScriptCode, model: nn.Module, is_prepared: Callable[[Any], bool]) -> None:
        self.hooks: Sequence[Any] = ()
        self.callbacks: Sequence[Any] = ()
        self._code = code
        self._is_prepared = is_prepared
        self._layers = {id(layer) for layer in model.modules()}
        self._registered: set[int] = set()
        self._kept: set[int] = set()

    def find(self, running: Mapping[str, Values], kept: Iterable[Any]) -> dict[str, Values]:
        """Find the registered objects anew, and return the hooks' variables as further scopes.

        Args:
            running: The scopes of the running functions. Their objects are not returned again.
            kept: Objects that are saved in another way.
        """
        self._kept = {id(each) for each in kept}
        self._registered = set()
        for callback in self.callbacks:
            attributes = getattr(callback, "__dict__", {})
            if names := [name for name, value in attributes.items() if self._holds_tensors(value)]:
                self._register(callback, names)
        scopes: dict[str, Values] = {}
        for index, hook in enumerate(self.hooks):
            scopes[f"load hook {index}"] = variables = HookVariables(hook)
            for name, value in list(variables.items()):
                self._register(value, variables.names)
                if type(value) not in SIMPLE and any(values.get(name) is value for values in running.values()):
                    del variables[name]
        return scopes

    def _holds_tensors(self, thing: Any) -> bool:
        return any(
            isinstance(each, Tensor | nn.Module) or self._has_state_dict(each) for each in (thing, *_items(thing))
        )

    def _register(self, thing: Any, names: Collection[str], depth: int = 0) -> None:
        """Register an object and its parts. Of the script's own objects, those are only the attributes in `names`."""
        if type(thing) in SIMPLE or depth > MAX_DEPTH or id(thing) in self._kept or id(thing) in self._registered:
            return
        self._registered.add(id(thing))
        parts = _items(thing)
        if type(thing).__module__ in self._code:
            attributes = getattr(thing, "__dict__", {}).items()
            parts = [part for name, part in attributes if name in names or self._holds_tensors(part)]
        elif self.is_searchable(thing):  # An object of yet another library may be a connection or a cache.
            own = _package(type(thing))
            parts = [part for part in vars(thing).values() if not self._is_foreign(part) or _package(type(part)) == own]
        for part in parts:
            self._register(part, names, depth + 1)

    def is_registered(self, thing: Any) -> bool:
        return id(thing) in self._registered

    def is_searchable(self, thing: Any) -> bool:
        """Return whether this is a library's object whose state can be read only from its attributes."""
        is_ordinary = bool(type(thing).__dictoffset__) and not issubclass(type(thing), Iterable | Tensor)
        return is_ordinary and self._is_foreign(thing) and not hasattr(type(thing), "load_state_dict")

    def stateful(self, thing: Any) -> Any:
        """Return what saves and loads a library's object, or None if it has no such methods or needs none."""
        if id(thing) in self._kept:
            return None
        if isinstance(thing, nn.Module) and (self._is_foreign(thing) or self.is_registered(thing)):
            wraps_model = id(thing) not in self._layers and self._is_prepared(thing)
            return ModelWrapperState(thing, self._is_prepared) if wraps_model else None
        if not (self._is_foreign(thing) and self._has_state_dict(thing)):
            return None
        # The state of an object that holds the optimizer, such as a library's whole trainer, repeats the run's own.
        parts = getattr(thing, "__dict__", {}).values()
        return thing if self.is_registered(thing) or not any(isinstance(each, Optimizer) for each in parts) else None

    def _is_foreign(self, thing: Any) -> bool:
        kind = type(thing)
        if (package := _package(kind)) in LIBRARIES or package in LOGGERS or issubclass(kind, type | ModuleType):
            return False
        return kind.__module__ not in self._code

    def _has_state_dict(self, thing: Any) -> bool:
        """An iterable does not count, because a resumed run positions its data itself."""
        kind = type(thing)
        has_methods = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
        return has_methods and not issubclass(kind, Iterable) and FRAMEWORKS.isdisjoint(map(_package, kind.__mro__))


class ModelWrapperState:
    """What a module holds beside the trained model, as an EMA holds a copy of it and a step count."""

    def __init__(self, module: nn.Module, is_prepared: Callable[[Any], bool]) -> None:
        self._children = {name: child for name, child in module.named_children() if not is_prepared(child)}
        self._buffers = dict(module.named_buffers(recurse=False))

    def state_dict(self) -> dict[str, Any]:
        return {name: child.state_dict() for name, child in self._children.items()} | self._buffers

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name in self._children.keys() & state.keys():
            self._children[name].load_state_dict(state[name])
        for name in self._buffers.keys() & state.keys():
            self._buffers[name].copy_(state[name])


def _package(kind: type) -> str:
    return package_of(str(kind.__module__))


def _items(thing: Any) -> list[Any]:
    if issubclass(type(thing), dict):
        return list(itertools.islice(dict.values(thing), MAX_ITEMS))
    return list(thing[:MAX_ITEMS]) if type(thing) in (list, tuple) else []
