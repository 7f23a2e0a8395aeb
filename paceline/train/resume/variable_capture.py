"""Save and restore a script's own variables, such as counters and best scores, by inspecting its stack frames."""

import contextlib
import copy
import itertools
import operator
import sys
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Sampler

from paceline.errors import ResumeError
from paceline.model.serialization.state_dicts import is_storable
from paceline.train.generators import GENERATORS
from paceline.train.resume import object_registry, sampler_state, script_loops, variable_values
from paceline.train.resume.attribute_views import View
from paceline.train.resume.built_objects import Builder, NotBuildableError, describe
from paceline.train.resume.epoch_history import Record, copy_score, is_score
from paceline.train.resume.library_numbers import LibraryNumbers
from paceline.train.resume.library_objects import SIMPLE, LibraryObjects
from paceline.train.resume.lost_values import Lost
from paceline.train.resume.nested_scopes import Items, NestedScopes, variables
from paceline.train.resume.script_frames import ScriptCode, Values
from paceline.train.resume.variable_values import (
    DICTS,
    INFINITE,
    ITERATORS,
    MAX_ELEMENTS,
    NUMBERS,
    fingerprint,
    in_place,
    is_trainable,
    size_of,
    unwrap,
)
from paceline.utils.log import ignoring_errors

MAX_COUNT = 10**9
"""A larger integer is a time or a hash, and no counter."""

KINDS = {
    "plain": "numbers, strings, tensors, and containers of them",
    "held": "the states of modules, optimizers, trained tensors and objects of libraries",
    "drawn": "the states of random generators",
    "built": "descriptions of objects that the loop has created, and of large values",
    "remaining": "how many items an iterator over a list or a range has left",
    "numbers": "the changed numbers of a library's object without a state dict",
    "lost": "the variables that cannot be saved, and that a resumed script must not use",
    "first": "the initial values of the counters among the plain ones",
}
"""The parts of the saved state. Older checkpoints have only the first three."""

CHANGED = (None, None)
"""A fingerprint that no value has, for a variable that an earlier run has changed."""

State = dict[str, dict[str, Values]]


class ScriptVariables:
    """The locals and globals of the script's running functions, and the attributes of its own objects in them.

    Only variables that the loop changes are saved, so a resumed script may change a setting such as its number of
    epochs. Call all methods while the loop waits for a batch.
    """

    def __init__(self, model: nn.Module, loader: Any) -> None:
        self.kept: list[Any] = []
        """Objects that are saved in another way."""
        self.roots: dict[str, Values] = {}
        """Further scopes, for the script's objects that only a training library holds."""
        self._code = ScriptCode()
        self.libraries = LibraryObjects(self._code, model, self._is_prepared)
        self._nested = NestedScopes(self._code, lambda thing: size_of(unwrap(thing)) < INFINITE, self.libraries)
        self._trained = {id(parameter) for parameter in model.parameters()}
        self._weights = weakref.WeakValueDictionary(model.named_parameters())
        self._of_loader = {id(generator) for generator in _generators(loader)}
        self._sampled = sampler_state.arrays(loader)
        """A variable that names one of these is restored in place, so that the sampler sees its later changes."""
        self._initial: dict[str, Values] = {}
        """Each variable's fingerprint at the start of the loop, by scope and name."""
        self._objects: dict[str, Values] = {}
        """The nested scopes that `numbers` reads."""
        self._set_up: dict[str, int] = {}
        """The id of each object that existed before the loop, by its path. A resumed script has these too."""
        self._library_numbers = LibraryNumbers()
        self._homes: dict[int, tuple[str, str]] = {}
        """For each library's object with a `state_dict`, the one scope and name under which it is saved."""
        self._always_saved: set[tuple[str, str]] = set()
        """The variables that a replayed epoch would set, so that a checkpoint must be able to set them back."""
        self.first_scores: Record = {}
        """The simple values at the start of the loop. Unlike `_initial`, a resume removes none."""

    def _scopes(self, wanted: Iterable[str] = ()) -> dict[str, Values]:
        running = self._code.scopes() | self.roots
        roots = running | self.libraries.find(running, self.kept)
        others = {name: values for name, values in self._code.named_modules(running).items() if name not in roots}
        return self._nested.find(roots | others, set(wanted))

    def forget_initial(self) -> None:
        """Discard the values recorded at a peek, because the code up to the real loop is still setup."""
        self._initial.clear()
        self._set_up = {}

    def begin_pass(self) -> None:
        """Record the initial values in scopes that are new."""
        self._objects = {}
        scopes = self._scopes()
        self._set_up = self._set_up or dict(self._nested.identities)
        for scope, values in scopes.items():
            if scope not in self._initial:
                _register_objects(values)
                self.first_scores[scope] = {name: value for name, value in variables(values) if type(value) in SIMPLE}
                for name, thing in variables(values):
                    if self.libraries.stateful(thing) is not None:
                        self._homes.setdefault(id(thing), (scope, name))
                self._initial[scope] = {name: fingerprint(state) for _, name, state in self._states(values)}
            for name, thing in variables(values):
                if self._has_only_numbers(thing):
                    self._library_numbers.observe(scope, name, thing)
            if ": " in scope and "/" not in scope and not isinstance(values, Items | View):
                self._objects[scope] = values

    def _has_only_numbers(self, thing: Any) -> bool:
        """Return whether this is a library's object of which nothing but its numbers can be saved."""
        if type(thing) in SIMPLE or issubclass(type(thing), (Sampler, Optimizer, nn.Module, *object_registry.KINDS)):
            return False
        return self.libraries.is_searchable(thing) and not self._nested.is_searched(thing)

    def state_dict(self) -> State:
        """Return the variables that the loop has changed, by kind, scope and name. See KINDS."""
        found: State = {kind: {} for kind in KINDS}
        scopes = self._scopes()
        identities = self._nested.identities
        paths = {identity: path for path, identity in self._set_up.items() if identities.get(path) == identity}
        for scope, values in scopes.items():
            for kind, name, state in self._changes(scopes, scope, paths):
                found[kind].setdefault(scope, {})[name] = state
                first = self.first_scores.get(scope, {}).get(name)
                if type(state) is int and type(first) is int and 0 <= first <= state < MAX_COUNT:
                    found["first"].setdefault(scope, {})[name] = first
            for name, thing in variables(values):
                if self._has_only_numbers(thing) and (numbers := self._library_numbers.changed(scope, name, thing)):
                    found["numbers"].setdefault(scope, {})[name] = numbers
        return found

    def _changes(
        self, scopes: Mapping[str, Values], scope: str, paths: Mapping[int, str]
    ) -> Iterator[tuple[str, str, Any]]:
        """Yield the kind, name and state of each variable of a scope that a checkpoint needs."""
        values = scopes[scope]
        first = self._initial.get(scope, {})
        for kind, name, state in self._states(values):
            is_due = kind in ("drawn", "lost") or (kind == "plain" and (scope, name) in self._always_saved)
            if not is_due and name in first and first[name] == fingerprint(state):
                continue
            if kind == "held" and self._is_alias(scopes, scope, name):
                continue
            if kind in KINDS:
                yield kind, name, state
            elif not (isinstance(values, Items) or self._is_kept(values, name)):
                yield from self._describe(scope, name, values[name], paths)

    def _describe(self, scope: str, name: str, thing: Any, paths: Mapping[int, str]) -> Iterator[tuple[str, str, Any]]:
        """Yield how to restore a changed variable that is no small plain value, unless it is of no concern."""
        if type(thing) in ITERATORS:
            yield "remaining", name, operator.length_hint(thing)
            return
        if isinstance(thing, Iterator) and type(thing) is not itertools.count:
            yield "lost", name, True
            return
        if MAX_ELEMENTS < size_of(unwrap(thing)) < INFINITE:
            if scope in self._nested.datasets:  # It is a cache of examples.
                return
            if name not in self._initial.get(scope, {}):  # It is probably a temporary, such as a batch's logits.
                yield "lost", name, True
                return
        # The object itself must be described if it has taken a variable's place, and only referred to elsewhere.
        is_at_home = paths.get(id(thing)) == _path(scope, name)
        others = {key: path for key, path in paths.items() if key != id(thing)} if is_at_home else paths
        # If it has other parts, such as files or modules, those with state are scopes, which `_lose_scope` handles.
        with contextlib.suppress(NotBuildableError):
            yield "built", name, describe(thing, self._code, others)

    def _is_alias(self, scopes: Mapping[str, Values], scope: str, name: str) -> bool:
        thing = scopes[scope][name]
        home, first_name = self._homes.get(id(thing), (scope, name))
        return (home, first_name) != (scope, name) and scopes.get(home, {}).get(first_name) is thing

    def _is_kept(self, values: Values, name: str) -> bool:
        return any(each is values[name] or getattr(each, "__dict__", each) is values for each in self.kept)

    def starts_later(self, saved: Mapping[str, Mapping[str, Values]]) -> bool:
        """Return whether a counter has begun further on than in the saved run, as in a program that loads its files.

        Raises:
            ResumeError: It has begun beyond its saved value.
        """
        is_later = False
        for scope, firsts in saved.get("first", {}).items():
            for name, first in firsts.items():
                now = self.first_scores.get(scope, {}).get(name)
                if type(now) is int and first < now < MAX_COUNT:
                    is_later = True
                    if now > saved["plain"][scope][name]:
                        raise script_loops.ahead_error(label(scope, name), now, saved["plain"][scope][name])
        return is_later

    def load_state_dict(self, saved: Mapping[str, Mapping[str, Values]]) -> None:
        """Restore the result of `state_dict`. Raises ResumeError if a function with counters is not running now."""
        wanted = sorted({scope for by_scope in saved.values() for scope in by_scope})
        for scope, values in self._scopes(wanted).items():  # undo the changes of replayed epochs
            for name, (kind, value, *_) in self._initial.get(scope, {}).items():
                if kind in SIMPLE and name in values and size_of(values[name]) < INFINITE:
                    values[name] = value
        self._build(saved.get("built", {}), wanted)
        scopes = self._scopes(wanted)
        for scope in wanted:
            of_scope = {kind: saved.get(kind, {}).get(scope, {}) for kind in KINDS}
            if scope in scopes:
                self._load(scope, scopes[scope], of_scope)
            else:
                _lose_scope(scope, scopes, of_scope)

    def _build(self, saved: Mapping[str, Values], wanted: list[str]) -> None:
        """Create the objects that the saved loop had created."""
        if not saved:
            return
        scopes = self._scopes([*wanted, *self._set_up])
        found = {_path(scope, name): thing for scope, values in scopes.items() for name, thing in variables(values)}
        builder = Builder(
            self._code, {path: thing for path, thing in found.items() if self._set_up.get(path) == id(thing)}
        )
        for scope in sorted(saved.keys() & scopes.keys()):
            for name, description in saved[scope].items():
                try:
                    scopes[scope][name] = builder.build(description, scopes[scope].get(name))
                except NotBuildableError:
                    scopes[scope][name] = Lost(label(scope, name))

    def _load(self, scope: str, values: Values, saved: Mapping[str, Values]) -> None:
        for name, value in saved["plain"].items():
            is_sampled = any(values.get(name) is each for each in self._sampled)
            values[name] = (sampler_state.overwrite if is_sampled else in_place)(values.get(name), value)
        lost = list(saved["lost"])
        # A tensor that the loop creates is put back, unless the loop also has to create an optimizer or module for it.
        are_only_tensors = all(isinstance(s, Tensor) or values.get(n) is not None for n, s in saved["held"].items())
        for name, state in {**saved["held"], **saved["drawn"]}.items():
            if (stateful := self.libraries.stateful(values.get(name))) is not None:
                stateful.load_state_dict(state)
                continue
            if variable_values.restore(values.get(name), state):
                continue
            if name in saved["held"] and are_only_tensors and not isinstance(values, Items):
                values[name] = state.requires_grad_()
            elif not isinstance(state, dict) or state:  # A loss function, for one, has no state.
                lost.append(name)
        for name, remaining in saved["remaining"].items():
            if not variable_values.advance(values.get(name), remaining):
                lost.append(name)
        for name, numbers in saved["numbers"].items():
            if self._has_only_numbers(values.get(name)):
                self._library_numbers.load(scope, name, values[name], numbers)
        for name in lost:
            if isinstance(values, Items):
                _lose_scope(_path(scope, name), self._scopes([scope]), saved)
            else:
                values[name] = Lost(label(scope, name))
        for name in [*saved["plain"], *saved["held"], *saved["built"], *saved["remaining"]]:
            self._initial.setdefault(scope, {})[name] = CHANGED

    def copy_generators(self) -> list[Values]:
        """Return copies of the locals of the running generators, through which the batches reach the loop."""
        scopes = self._code.generator_scopes()
        return [{name: copy.copy(v) if type(v) in (list, deque) else v for name, v in each.items()} for each in scopes]

    def load_generators(self, copies: list[Values]) -> None:
        """Restore the result of `copy_generators`."""
        for values, saved in zip(self._code.generator_scopes(), copies, strict=False):
            for name, value in saved.items():
                values[name] = in_place(values.get(name), value)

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
            self._load(scope, values, {kind: {} for kind in KINDS} | {"plain": saved.get(scope, {})})

    def scores(self) -> Record:
        """Return copies of the counters and scores that the loop has changed, for an `EpochHistory`."""
        found: Record = {}
        for scope, values in self._score_scopes().items():
            first = self._initial.get(scope, {})
            first = first | {name: fingerprint(value) for name, value in self.first_scores.get(scope, {}).items()}
            for name, value in variables(values):
                if not is_score(value):
                    continue
                if (scope, name) in self._always_saved or first.get(name) != fingerprint(value):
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
                    values[name] = in_place(values.get(name), copy_score(value))
                self._save_always(scope, name)

    def _save_always(self, scope: str, name: str) -> None:
        if name not in self.first_scores.get(scope, {}):  # Otherwise `load_state_dict` knows its initial value.
            self._always_saved.add((scope, name))

    def _score_scopes(self) -> dict[str, Values]:
        """Leave out layers, whose numbers may describe a cached tensor."""
        scopes = self._scopes().items()
        return {scope: values for scope, values in scopes if not (isinstance(values, Items) or "_modules" in values)}

    def _states(self, values: Values) -> Iterator[tuple[str, str, Any]]:
        """Yield each variable's kind, name and state. The state of an "other" one only serves to detect changes."""
        for name, thing in variables(values):
            if id(thing) in self._of_loader or issubclass(type(thing), object_registry.KINDS):
                continue
            if type(thing) is Lost:
                yield "lost", name, True
            elif type(thing) in GENERATORS:
                yield "drawn", name, GENERATORS[type(thing)][0](thing)
            elif (state := self._library_state(thing)) is not None:
                yield "held", name, state
            elif isinstance(thing, nn.Module | Optimizer):
                if not self._is_prepared(thing) and size_of(state := thing.state_dict()) < INFINITE:
                    yield "held", name, state
            elif is_trainable(thing):
                if id(thing) not in self._trained:
                    yield "held", name, thing
            elif size_of(plain := unwrap(thing), counts_bytes=not self._may_be_large(thing)) <= MAX_ELEMENTS:
                yield "other" if isinstance(values, Items) else "plain", name, plain
            elif self._nested.is_own(thing) or (isinstance(thing, tuple) and type(thing).__module__ in self._code):
                yield "other", name, [id(thing)]
            elif (summary := variable_values.summary(thing)) is not None:
                yield "other", name, [summary]

    def _may_be_large(self, thing: Any) -> bool:
        """A copy of the weights counts too: a replayed epoch would replace the best model."""
        if self.libraries.is_registered(thing):
            return True
        if type(thing) not in DICTS:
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
                if size_of(state := stateful.state_dict(), counts_bytes=False) <= MAX_ELEMENTS:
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
        for each in (
            variable_values.elements(value)
            if type(value) in (list, tuple, dict) and len(value) <= MAX_ELEMENTS
            else [value]
        ):
            if issubclass(type(each), object_registry.KINDS):
                object_registry.register(each)


def label(scope: str, name: str) -> str:
    """Return a variable's name as the script writes it."""
    return f"{scope.partition(': ')[2]}.{name}".lstrip(".").replace("layers/", "")


def _path(scope: str, name: str) -> str:
    """Return the name of the scope that a variable's object has."""
    return f"{scope}.{name}" if ": " in scope else f"{scope}: {name}"


def _lose_scope(scope: str, scopes: Mapping[str, Values], saved: Mapping[str, Values]) -> None:
    """Handle saved state whose object or function does not exist now. Raises ResumeError for a function's counters."""
    if ": " not in scope:
        is_function = scope not in sys.modules and scope.rpartition(".")[0] and not scope.startswith("load hook")
        if is_function and saved["first"]:
            what = f"the run was saved inside {scope}, which counts `{min(saved['first'])}` but is not running now"
            raise ResumeError(what, "resume with the same functions")
        return
    # The nearest variable that can be assigned stands for the object, since the items of a copy cannot.
    owners = [each for each in scopes if scope.startswith(_path(each, ""))]
    for owner in sorted(owners, key=len, reverse=True):
        values = scopes[owner]
        rest = scope.removeprefix(_path(owner, ""))
        name = rest.partition(".")[0]
        if name.startswith("layers/") or owner == "library":  # A resumed script may drop a layer or a callback.
            return
        if not isinstance(values, Items):
            values[name] = Lost(label(owner, name))
            return


def _generators(loader: Any) -> Iterator[torch.Generator]:
    """Yield a loader's generators. They need no saving, because a resumed run repeats or rewinds the shuffles."""
    for thing in vars(loader).values() if isinstance(loader, DataLoader | Sampler) else ():
        if isinstance(thing, torch.Generator):
            yield thing
        yield from _generators(thing)
