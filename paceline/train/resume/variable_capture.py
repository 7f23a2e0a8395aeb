"""Save and restore a script's own variables, such as counters and best scores, by inspecting its stack frames."""

from __future__ import annotations

import itertools
import operator
import weakref
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Sampler

from paceline.log import ignoring_errors, notice
from paceline.model.serialization.state_dicts import is_storable
from paceline.model.tensor_bytes import as_bytes, flat
from paceline.torch_private import version_of, version_or_zero
from paceline.train.generators import GENERATORS
from paceline.train.resume import object_registry, sampler_state, script_loops
from paceline.train.resume.epoch_history import Record, copy_score, is_score
from paceline.train.resume.library_objects import LOGGERS, SIMPLE, LibraryObjects
from paceline.train.resume.nested_scopes import Items, NestedScopes, variables
from paceline.train.resume.script_frames import LIBRARIES, ScriptCode, Values, package_of

LISTS = {list, tuple, set, deque}
DICTS = {dict, OrderedDict, Counter}

MAX_ELEMENTS = 100_000
"""A larger variable is considered data, and is not saved. A kilobyte of a tensor counts as one element."""

INFINITE = float("inf")
HASHED_ELEMENTS = 10_000

NUMBERS = {bool, int, float}
ITERATORS = {type(iter([])), type(iter(())), type(iter(range(0)))}

KEEP = "If training depends on it, register its state with worker.keep() before the loop"

State = dict[str, dict[str, Values]]


class ScriptVariables:
    """The locals and globals of the script's running functions, and the attributes of its own objects in them.

    Only variables that the loop changes are saved, so a resumed script may change a setting such as its number of
    epochs. Call all methods while the loop waits for a batch.
    """

    def __init__(self, model: nn.Module, loader: Any) -> None:
        self.kept: list[Any] = []
        """Objects that are saved in another way, and need no warning."""
        self.roots: dict[str, Values] = {}
        """Further scopes, for the script's objects that only a training library holds."""
        self._code = ScriptCode()
        self.libraries = LibraryObjects(self._code, model, self._is_prepared)
        self._nested = NestedScopes(self._code, lambda thing: _size(_unwrap(thing)) < INFINITE, self.libraries)
        self._trained = {id(parameter) for parameter in model.parameters()}
        self._weights = weakref.WeakValueDictionary(model.named_parameters())
        self._of_loader = {id(generator) for generator in _generators(loader)}
        self._sampled = sampler_state.arrays(loader)
        """A variable that names one of these is restored in place, so that the sampler sees its later changes."""
        self._initial: dict[str, Values] = {}
        """Each variable's fingerprint at the start of the loop, by scope and name."""
        self._objects: dict[str, Values] = {}
        """The nested scopes that `numbers` reads."""
        self._restored_counters: dict[tuple[str, str], tuple[int, bool]] = {}
        """Each restored integer, and whether the loop over the batches has created it."""
        self._homes: dict[int, tuple[str, str]] = {}
        """For each library's object with a `state_dict`, the one scope and name under which it is saved."""
        self._always_saved: set[tuple[str, str]] = set()
        """The variables that a replayed epoch would set, so that a checkpoint must be able to set them back."""
        self.first_scores: Record = {}
        """The simple values at the start of the loop. Unlike `_initial`, a resume removes none."""

    def _scopes(self, wanted: Iterable[str] = ()) -> dict[str, Values]:
        running = self._code.scopes() | self.roots
        return self._nested.find(running | self.libraries.find(running, self.kept), set(wanted))

    def forget_initial(self) -> None:
        """Discard the values recorded at a peek, because the code up to the real loop is still setup."""
        self._initial.clear()

    def begin_pass(self) -> None:
        """Record the initial values in scopes that are new."""
        self._objects = {}
        for scope, values in self._scopes().items():
            if scope not in self._initial:
                _register_objects(values)
                self.first_scores[scope] = {name: value for name, value in variables(values) if type(value) in SIMPLE}
                for name, thing in variables(values):
                    if self.libraries.stateful(thing) is not None:
                        self._homes.setdefault(id(thing), (scope, name))
                self._initial[scope] = {name: _fingerprint(state) for _, name, state in self._states(values)}
            if ": " in scope and "/" not in scope and not isinstance(values, Items):
                self._objects[scope] = values

    def state_dict(self) -> State:
        """Return values ("plain"), objects with a state ("held") and generators ("drawn"), by scope and name."""
        found: State = {"plain": {}, "held": {}, "drawn": {}}
        scopes = self._scopes()
        for scope, values in scopes.items():
            first = self._initial.get(scope, {})
            for kind, name, state in self._states(values):
                is_due = kind == "drawn" or (kind == "plain" and (scope, name) in self._always_saved)
                if not is_due and name in first and first[name] == _fingerprint(state):
                    continue
                if kind == "held" and self._is_alias(scopes, scope, name):
                    continue
                if kind != "unsaved":
                    found[kind].setdefault(scope, {})[name] = state
                elif name in first and not self._is_kept(values, name):
                    what = f"{label(scope, name)} ({type(values[name]).__name__})"
                    notice(f"{what} changes during training, but is not saved automatically. {KEEP}")
        return found

    def _is_alias(self, scopes: Mapping[str, Values], scope: str, name: str) -> bool:
        thing = scopes[scope][name]
        home, first_name = self._homes.get(id(thing), (scope, name))
        return (home, first_name) != (scope, name) and scopes.get(home, {}).get(first_name) is thing

    def _is_kept(self, values: Values, name: str) -> bool:
        return any(each is values[name] or getattr(each, "__dict__", each) is values for each in self.kept)

    def load_state_dict(self, saved: Mapping[str, Mapping[str, Values]]) -> None:
        wanted = sorted({scope for by_scope in saved.values() for scope in by_scope})
        scopes = self._scopes(wanted)
        for scope, values in scopes.items():  # undo the changes of replayed epochs
            for name, (kind, value, *_) in self._initial.get(scope, {}).items():
                if kind in SIMPLE and name in values and _size(values[name]) < INFINITE:
                    values[name] = value
        for scope in wanted:
            if scope in scopes:
                self._load(scope, scopes[scope], {kind: by_scope.get(scope, {}) for kind, by_scope in saved.items()})
        self._code.write_back()
        if missing := [scope for scope in wanted if scope not in scopes]:
            notice(f"the state of {', '.join(missing[:3])} cannot be restored because it does not exist now. {KEEP}")

    def _load(self, scope: str, values: Values, saved: Mapping[str, Values]) -> None:
        for name, value in saved["plain"].items():
            is_sampled = any(values.get(name) is each for each in self._sampled)
            values[name] = (sampler_state.overwrite if is_sampled else _in_place)(values.get(name), value)
            if type(value) is int:
                self._restored_counters[scope, name] = value, name not in self._initial.get(scope, {})
        # A tensor that the loop creates is put back, unless the loop also has to create an optimizer or module for it.
        are_only_tensors = all(isinstance(s, Tensor) or values.get(n) is not None for n, s in saved["held"].items())
        for name, state in {**saved["held"], **saved["drawn"]}.items():
            if (stateful := self.libraries.stateful(values.get(name))) is not None:
                stateful.load_state_dict(state)
                continue
            if _restore(values.get(name), state):
                continue
            if name in saved["held"] and are_only_tensors and not isinstance(values, Items):
                values[name] = state.requires_grad_()
            else:
                notice(f"{label(scope, name)} cannot be restored because it does not exist yet. {KEEP}")
        for name in [*saved["plain"], *saved["held"]]:
            self._initial.setdefault(scope, {}).pop(name, None)

    def numbers(self) -> dict[str, Values]:
        """Return the numbers that the loop has changed, by scope and name. This is cheap enough for every step."""
        found: dict[str, Values] = {}
        for scope, values in (self._objects | self._code.scopes()).items():
            first = self._initial.get(scope, {})
            for name, value in list(values.items()):
                if type(value) in NUMBERS and first.get(name) != (type(value), value):
                    found.setdefault(scope, {})[name] = value
        return found

    def load_numbers(self, saved: Mapping[str, Values]) -> None:
        """Restore the result of `numbers`."""
        for scope, values in self._scopes(saved).items():
            self._load(scope, values, {"plain": saved.get(scope, {}), "held": {}, "drawn": {}})
        self._code.write_back()

    def scores(self) -> Record:
        """Return copies of the counters and scores that the loop has changed, for an `EpochHistory`."""
        found: Record = {}
        for scope, values in self._score_scopes().items():
            first = self._initial.get(scope, {})
            first = first | {name: _fingerprint(value) for name, value in self.first_scores.get(scope, {}).items()}
            for name, value in variables(values):
                if not is_score(value):
                    continue
                if (scope, name) in self._always_saved or first.get(name) != _fingerprint(value):
                    found.setdefault(scope, {})[name] = copy_score(value)
                    self._save_always(scope, name)
        return found

    def load_scores(self, record: Record) -> None:
        """Restore the result of `scores`. The numbers that it lacks get their initial values."""
        for scope, values in self._score_scopes().items():
            for name, value in self.first_scores.get(scope, {}).items():
                if is_score(values.get(name)):
                    values[name] = value
            for name, value in record.get(scope, {}).items():
                if values.get(name) is None or is_score(values[name]):
                    values[name] = _in_place(values.get(name), copy_score(value))
                self._save_always(scope, name)
        self._code.write_back()

    def _save_always(self, scope: str, name: str) -> None:
        if name not in self.first_scores.get(scope, {}):  # Otherwise `load_state_dict` knows its initial value.
            self._always_saved.add((scope, name))

    def _score_scopes(self) -> dict[str, Values]:
        """Leave out layers, whose numbers may describe a cached tensor."""
        scopes = self._scopes().items()
        return {scope: values for scope, values in scopes if not (isinstance(values, Items) or "_modules" in values)}

    def warn_reset_counters(self, read: int) -> None:
        """After the first batch of a run that resumed after `read` batches, warn of integers that a loop restarted."""
        now = self._scopes() if self._restored_counters else {}
        of_outer_loops = {key.split()[1] for key in script_loops.counters()} if now else set()
        for (scope, name), (before, is_of_loop) in self._restored_counters.items():
            number = now.get(scope, {}).get(name)
            if type(number) is not int or number not in (0, 1) or not self._code.reads(scope, name):
                continue
            if before > 1 or (is_of_loop and before - number == read - 1 and name not in of_outer_loops):
                reason = f"was {before} in the restored state" if before > 1 else "the epoch has already begun"
                notice(
                    f"{name} is {number} after resuming, but {reason}. If training depends on it, use "
                    "worker.steps() or a counter that is not a loop variable"
                )
        self._restored_counters = {}

    def _states(self, values: Values) -> Iterator[tuple[str, str, Any]]:
        """Yield each variable's kind, name and state. The state of an "unsaved" one only serves to detect changes."""
        for name, thing in variables(values):
            if id(thing) in self._of_loader or issubclass(type(thing), object_registry.KINDS):
                continue
            if type(thing) in GENERATORS:
                yield "drawn", name, GENERATORS[type(thing)][0](thing)
            elif (state := self._library_state(thing)) is not None:
                yield "held", name, state
            elif isinstance(thing, nn.Module | Optimizer):
                if not self._is_prepared(thing) and _size(state := thing.state_dict()) < INFINITE:
                    yield "held", name, state
            elif _is_trainable(thing):
                if id(thing) not in self._trained:
                    yield "held", name, thing
            elif _size(plain := _unwrap(thing), counts_bytes=not self._may_be_large(thing)) <= MAX_ELEMENTS:
                yield "unsaved" if isinstance(values, Items) else "plain", name, plain
            elif not self._nested.is_searched(thing) and (summary := _summary(thing)) is not None:
                yield "unsaved", name, [summary]

    def _may_be_large(self, thing: Any) -> bool:
        """In a library's loop, a copy of the weights counts too: a replayed epoch would replace the best model."""
        if self.libraries.is_registered(thing):
            return True
        if not self.roots or type(thing) not in DICTS:
            return False
        name = next((key for key in itertools.islice(thing, 10) if key in self._weights), None)
        if name is None or type(thing[name]) is not Tensor or not is_storable(thing[name]):
            return False
        weight = self._weights[name]
        return type(weight) is not nn.Parameter or weight.data_ptr() != thing[name].data_ptr()

    def _library_state(self, thing: Any) -> Any:
        """Return the `state_dict` of a library's object, if it has one that a checkpoint can store."""
        if (stateful := self.libraries.stateful(thing)) is not None:
            with ignoring_errors("reading an object's state_dict()"):
                if _size(state := stateful.state_dict(), counts_bytes=False) <= MAX_ELEMENTS:
                    return state
        return None

    def _is_prepared(self, thing: nn.Module | Optimizer) -> bool:
        groups = [{"params": thing.parameters()}] if isinstance(thing, nn.Module) else thing.param_groups
        return any(id(parameter) in self._trained for group in groups for parameter in group["params"])


def register_missed_schedulers(optimizers: Iterable[Optimizer]) -> None:
    """Search the script's variables if an optimizer got a scheduler while PyTorch was not patched."""
    if any("initial_lr" in each.param_groups[0] and not object_registry.schedulers(each) for each in optimizers):
        code = ScriptCode()
        for values in NestedScopes(code, lambda _: True).find(code.scopes()).values():
            _register_objects(values)


def _register_objects(values: Values) -> None:
    for value in list(values.values()):
        for each in _elements(value) if type(value) in (list, tuple, dict) and len(value) <= MAX_ELEMENTS else [value]:
            if issubclass(type(each), object_registry.KINDS):
                object_registry.register(each)


def label(scope: str, name: str) -> str:
    """Return a variable's name as the script writes it."""
    return f"{scope.partition(': ')[2]}.{name}".lstrip(".").replace("layers/", "")


def _generators(loader: Any) -> Iterator[torch.Generator]:
    """Yield a loader's generators. They need no saving, because a resumed run repeats or rewinds the shuffles."""
    for thing in vars(loader).values() if isinstance(loader, DataLoader | Sampler) else ():
        if isinstance(thing, torch.Generator):
            yield thing
        yield from _generators(thing)


# One value ------------------------------------------------------------------------------------------------------------


def _is_trainable(thing: Any) -> bool:
    return isinstance(thing, Tensor) and thing.requires_grad and thing.is_leaf


def _unwrap(thing: Any) -> Any:
    return dict(thing) if type(thing) is defaultdict else thing


def _summary(thing: Any) -> Any:
    """Return plain data that usually changes with a value that cannot be saved, or None if it needs no warning."""
    kind = type(thing)
    if kind in LISTS | DICTS:
        return len(thing), [version_of(item) for item in _first_items(thing) if _is_buffer(item)]
    if issubclass(kind, Tensor):
        return version_of(thing) if _is_buffer(thing) else None
    if kind is np.ndarray:
        return zlib.crc32(thing.flat[:: thing.size // HASHED_ELEMENTS + 1].tobytes())
    if kind is itertools.count:
        return repr(thing)
    if kind in ITERATORS:
        return operator.length_hint(thing)
    package = package_of(str(kind.__module__))
    if package in LIBRARIES or package in LOGGERS or issubclass(kind, Sampler | DataLoader | type):
        return None
    with ignoring_errors("reading an object's attributes"):  # attribute access runs another library's code
        slots = [getattr(thing, name, None) for name in getattr(kind, "__slots__", ())]
        return [value for value in [*slots, *getattr(thing, "__dict__", {}).values()] if type(value) in NUMBERS]
    return None


def _first_items(container: Any) -> list[Any]:
    items = container.values() if type(container) in DICTS else container
    return list(itertools.islice(items, 100))


def _is_buffer(thing: Any) -> bool:
    return type(thing) is Tensor and not thing.requires_grad and not thing.is_inference()


def _elements(thing: Any) -> list[Any]:
    """Return a copy, because a loop over the container itself would raise if a thread of the script changed it."""
    return [*thing.keys(), *thing.values()] if type(thing) in DICTS else list(thing)


def _size(thing: Any, counts_bytes: bool = True) -> float:
    """Count elements until MAX_ELEMENTS is exceeded. Return infinity for anything but plain data."""
    size, rest = 0.0, [thing]
    while rest and size <= MAX_ELEMENTS:
        part = rest.pop()
        if type(part) in LISTS | DICTS:
            size += len(part)
            if size <= MAX_ELEMENTS:
                rest.extend(inner for inner in _elements(part) if type(inner) not in SIMPLE)
        elif isinstance(part, Tensor) and hasattr(part, "to_local"):  # a view of a split model, which is saved itself
            return INFINITE
        elif isinstance(part, Tensor | np.ndarray | np.generic) and is_storable(part) and not _is_trainable(part):
            size += part.nbytes / 1000 if counts_bytes else 0
        elif type(part) not in SIMPLE:
            return INFINITE
    return size


def _fingerprint(thing: Any) -> tuple[Any, ...]:
    """Return a value that changes when the content does."""
    kind = type(thing)
    if kind in LISTS | DICTS:
        return kind, tuple(part if type(part) in SIMPLE else _fingerprint(part) for part in _elements(thing))
    if isinstance(thing, Tensor):  # the checksum catches writes through `.data`
        version = version_or_zero(thing)
        return kind, version, zlib.crc32(as_bytes(flat(thing)[:HASHED_ELEMENTS])), thing.shape, thing.dtype
    if isinstance(thing, np.ndarray):
        return kind, zlib.crc32(np.ascontiguousarray(thing).data), thing.shape
    return kind, thing


def _in_place(now: Any, value: Any) -> Any:
    """Return the restored value. Lists and dicts are updated in place, because they may have other references."""
    if isinstance(now, dict) and isinstance(value, dict):
        now.clear()
        now.update(value)
        return now
    if isinstance(now, list) and isinstance(value, list):
        now[:] = value
        return now
    return value.to(now.device) if isinstance(now, Tensor) and isinstance(value, Tensor) else value


def _restore(thing: Any, state: Any) -> bool:
    """Load `state` into an object, and return whether its type allows that."""
    if type(thing) in GENERATORS:
        GENERATORS[type(thing)][1](thing, state)
    elif isinstance(thing, nn.Module | Optimizer):
        thing.load_state_dict(state)
    elif _is_trainable(thing):
        thing.data.copy_(state)
    else:
        return False
    return True
