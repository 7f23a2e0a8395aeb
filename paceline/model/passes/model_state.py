"""Take a snapshot of what a forward pass may change in a model, apart from its weights, and return to it."""

import contextlib
import copy
import functools
import inspect
import math
import operator
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from itertools import chain, zip_longest
from pathlib import PurePath
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from paceline.model.dirty_tracking import PLAIN_DATA
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.passes.quantized import weight_parts
from paceline.model.passes.script_code import (
    NEVER_ENTERED,
    global_names,
    is_entered,
    is_script,
    nested_code,
    package_of,
)
from paceline.model.passes.value_comparison import ValueComparison
from paceline.model.random_states import generator_setter, generator_state, global_generator_setters
from paceline.utils.torch_private import own_buffers, own_parameters

SMALL_ELEMENTS = 2**16
"""A larger tensor, such as a causal mask, is too slow to copy for each pass."""

MAX_ITEMS = 1024
"""A longer container, such as a vocabulary, is restored without looking into its items."""

_ATOMS = frozenset({type(None), bool, int, float, str, bytes, torch.dtype, torch.device})
_CODE = (FunctionType, MethodType, BuiltinFunctionType, functools.partial, ForwardWrapper, type, ModuleType)
_TABLES = frozenset({dict, OrderedDict, set})
_IMPLICIT_CALLS = frozenset({"forward", "__call__", "__getitem__", "__setitem__", "__enter__", "__exit__", "__next__"})


class ModelState:
    """The attributes, hooks, submodules and buffers of a model's modules, and the states of random generators.

    It follows attributes into containers, and into the objects of the script and of the model's own libraries. It
    leaves out PyTorch's global generators, which `torch.utils.checkpoint` and `trials.py` keep.

    Args:
        functions: If it is not None, the state includes the variables that the script's functions refer to: these
            functions, the hooks, each `forward`, and the functions, methods and class attributes that those name.
        follows_backward: Whether those variables include what the script's autograd functions read in `backward`.

    >>> model = nn.Linear(2, 2)
    >>> model.history = [1]
    >>> with ModelState(model).replayed():
    ...     model.history.append(2)
    ...     _ = model.register_forward_hook(print)
    >>> model.history, len(model._forward_hooks)
    ([1], 0)
    """

    def __init__(
        self, model: nn.Module, functions: Iterable[object] | None = None, follows_backward: bool = False
    ) -> None:
        self._model = model
        self._follows_backward = follows_backward
        self._functions = None if functions is None else list(functions)
        self._containers: list[tuple[Any, Any]] = []
        """Each dict, list, set or deque with a shallow copy."""
        self._empty: list[Any] = []
        self._attributes: dict[int, dict[str, Any]] = {}
        """The copies that hold an object's attributes, by its id."""
        self._script_attributes: list[dict[str, Any]] = []
        """Those of them whose object has a class of the script."""
        self._buffers: dict[tuple[nn.Module, str], Tensor] = {}
        self._arrays: list[Any] = []
        """The small tensors and NumPy arrays among the attributes."""
        self._parameter_names: list[tuple[dict[str, Any], dict[str, bool]]] = []
        """Each module's table, and which entries are None. It keeps no values, because FSDP swaps them."""
        self._setters: list[Callable[[], object]] = []
        self._copies: dict[int, tuple[Any, Any]] = {}
        """By id, the tensors and arrays whose values belong to this state, each with a copy."""
        self._variables: list[tuple[str, Callable[[], Any], Any]] = []
        """Each global or enclosing variable's name, a function that reads it, and its value."""
        self._writers: list[Callable[[Any], object]] = []
        """For each of those variables, a function that assigns to it."""
        self._generators: list[tuple[Any, Any]] = []
        self._comparison: tuple[ValueComparison, list[tuple[Any, Any]]] | None = None
        self._namespaces: dict[type | ModuleType, set[str]] = {}
        """The script's classes and Python modules that the search has met, with the members that it has kept."""
        self._names = {*_IMPLICIT_CALLS, "backward"} if follows_backward else set(_IMPLICIT_CALLS)
        """The names in the code that the search has met."""
        self.modules = list(model.modules())
        self._search(self.modules)
        # These count as weights. A pipeline stage has the scales of the whole model, and may lack the room for copies.
        # And an 8-bit layer would keep a trial's copy as its weight.
        weights = set(map(id, weight_parts(model))) if self._arrays else set()
        self._arrays = [each for each in self._arrays if id(each) not in weights]
        self._parameter_ids = self._find_parameter_ids()
        self._global_setters = global_generator_setters()

    def renewed(self) -> ModelState:
        """Return a new state of the model as it is now, without copied values.

        If the model still has the same attributes, it shares this state's records, which is much faster than a search.
        """
        if self._is_scripted or self.changed_values() or not self._has_same_entries():
            return ModelState(self._model, self._functions)
        state = copy.copy(self)
        state._copies = {}  # noqa: SLF001
        state._comparison = None  # noqa: SLF001
        state._global_setters = global_generator_setters()  # noqa: SLF001
        return state

    @functools.cached_property
    def _is_scripted(self) -> bool:
        """A TorchScript module keeps its attributes where `changed_values` does not look."""
        return any(issubclass(kind, torch.jit.ScriptModule) for kind in set(map(type, self.modules)))

    def _has_same_entries(self) -> bool:
        """Compare what `restore` resets and `changed_values` ignores: the keys of dicts, and the parameters."""
        dicts, keys = self._keys
        has_keys = all(map(operator.is_, chain.from_iterable(dicts), keys))
        return has_keys and self._find_parameter_ids() == self._parameter_ids

    @functools.cached_property
    def _keys(self) -> tuple[list[Any], list[Any]]:
        """The live dicts, and all keys that they had."""
        pairs = [pair for pair in self._containers if isinstance(pair[1], dict)]
        return [_base(live).keys(live) for live, _ in pairs], [key for _, saved in pairs for key in saved]

    def _find_parameter_ids(self) -> list[int]:
        tables = map(operator.itemgetter(0), self._parameter_names)
        return list(map(id, chain.from_iterable(map(dict.values, tables))))

    def tensors(self) -> list[Tensor]:
        """Return the plain tensors and parameters that the state refers to."""
        values = [*self._buffers.values()]
        for table, _ in self._parameter_names:
            values += dict.values(table)
        for _, saved in self._containers:
            values += _items(saved) if len(saved) <= MAX_ITEMS else ()
        values += [item for value in values if isinstance(value, tuple) for item in value[:MAX_ITEMS]]
        return list({id(each): each for each in values if is_plain(each)}.values())

    def copy_values(self, large_buffers: bool = False, max_elements: int = SMALL_ELEMENTS) -> ModelState:
        """Let the state outlast writes into small buffers, tensors and arrays. Return it."""
        for value in self._writable():
            if large_buffers or math.prod(value.shape) <= max_elements:
                self._copies[id(value)] = value, _copy(value)
        self._comparison = None
        return self

    def share_unchanged_buffers(self) -> None:
        """Drop the copies of large buffers that still have their values."""
        for key, (now, copied) in list(self._copies.items()):
            if math.prod(copied.shape) > SMALL_ELEMENTS and not now.is_sparse and now.equal(copied):
                del self._copies[key]
        self._comparison = None

    def drop_graphs(self) -> None:
        """A tensor with a graph, such as the last call's auxiliary loss, would keep all earlier snapshots alive."""
        for _, saved in self._containers:
            if not isinstance(saved, set) and len(saved) <= MAX_ITEMS:
                for key, value in list(saved.items() if isinstance(saved, dict) else enumerate(saved)):
                    if type(value) is Tensor and value.grad_fn is not None:
                        saved[key] = value.detach().requires_grad_()

    @contextlib.contextmanager
    def replayed(self) -> Iterator[None]:
        """Put the model into this state for a while. Afterwards, it is as it was just before."""
        current = ModelState(self._model, self._functions)
        self.load_copy()
        try:
            yield
        finally:
            current.restore()

    def load_copy(self) -> None:
        """Put the model into this state, on throwaway copies of its buffers and of its small tensors and arrays."""
        self._load({id(each): _copy(self._copies.get(id(each), (each, each))[1]) for each in self._writable()})

    def restore(self) -> None:
        """Undo all later changes. Writes into a tensor remain unless `copy_values` has copied it."""
        for value, copied in self._copies.values():
            if isinstance(value, Tensor):
                overwrite(value, copied)
            elif value.flags.writeable:
                value[...] = copied
        self._load({})

    def changed_values(self, is_quick: bool = False) -> list[Any]:
        """Return what attributes, containers and variables have received since, or [None] if they only lost items.

        Args:
            is_quick: Leave out what `have_layers_changed` covers.
        """
        found = [now for _, read, value in self._variables if not _is_same(now := read(), value)]
        found += [each for each, state in self._generators if generator_state(each) != state]
        found += self._parts.others.changed_values()
        return found if is_quick else found + self._parts.layers.changed_values()

    def have_layers_changed(self) -> bool:
        """Return whether an attribute, hook or submodule of a library's layer has. Those are most of a large model."""
        return bool(self._parts.layers.changed_values())

    def named_by_script(self) -> Iterator[Any]:
        """Yield the variables and attributes that the script's functions name, and the items of such containers.

        A container with more than `MAX_ITEMS` is yielded as it is. A property may stand for a private attribute.
        """
        pending = [value for *_, value in self._variables]
        for attributes in self._script_attributes:
            pending += [value for key, value in attributes.items() if {key, key.lstrip("_")} & self._names]
        pending += [each for each in self._namespaces if is_autograd_function(each)]
        seen = set()
        while pending:
            value = pending.pop()
            if not isinstance(value, dict | list | set | deque | tuple) or len(value) > MAX_ITEMS:
                yield value
            elif id(value) not in seen:
                seen.add(id(value))
                pending += _items(value)

    def covers(self, value: Any) -> bool:
        """Return whether a value is constant, or whether this state would show a change inside it."""
        is_code = isinstance(value, _CODE)
        is_constant = type(value) in _ATOMS or isinstance(value, Enum | PurePath | range | slice | np.generic)
        is_kept = id(value) in self._attributes or id(value) in self._copies
        return is_code or is_constant or is_kept or any(value is each for each, _ in self._generators)

    def count_items(self) -> int:
        """Return the number of items that `changed_values` compares."""
        return sum(len(saved) for _, saved in self._containers)

    def holds(self, kind: type) -> bool:
        """Return whether an attribute, a variable or an item of a short container is of this type."""
        short = (_items(saved) for _, saved in self._containers if len(saved) <= MAX_ITEMS)
        values = chain(*short, (value for *_, value in self._variables))
        return any(isinstance(each, kind) for each in values)

    @functools.cached_property
    def _parts(self) -> _Parts:
        of_layers = self._find_containers_of_layers()

        def select(are_of_layers: bool) -> _Containers:
            pairs = [pair for pair in self._containers if (id(pair[0]) in of_layers) == are_of_layers]
            return _Containers(pairs, [each for each in self._empty if (id(each) in of_layers) == are_of_layers])

        return _Parts(layers=select(True), others=select(False))

    def _find_containers_of_layers(self) -> set[int]:
        """Return the ids of the containers to which libraries' layers lead, without another object in between."""
        saved = {id(live): copied for live, copied in self._containers}
        found = set()
        pending: list[Any] = self.modules[1:]
        while pending:
            value = pending.pop()
            if isinstance(value, nn.Module) and value is not self._model and not is_script(type(value).__module__):
                value = vars(value)
            elif (
                isinstance(value, functools.partial)
                and package_of(getattr(value.func, "__module__", None)) == "paceline"
            ):
                pending += value.args
            if id(value) not in found:
                found.add(id(value))
                pending += _items(saved.get(id(value), ()))
        return found

    def written(self) -> list[Any]:
        """Return the copied buffers, tensors and arrays whose values have changed in place."""
        dense, others = self._compared()
        return dense.changed() + [now for now, copied in others if not _has_values(now, copied)]

    def is_written(self) -> bool:
        """Return whether `written` would find anything. It waits only once for each device."""
        dense, others = self._compared()
        return dense.has_changes() or not all(_has_values(now, copied) for now, copied in others)

    def _compared(self) -> tuple[ValueComparison, list[tuple[Any, Any]]]:
        """Separate the ordinary tensors from the values that must be compared one by one."""
        if self._comparison is None:
            dense: list[tuple[Any, Any]] = []
            others: list[tuple[Any, Any]] = []
            for now, copied in self._copies.values():
                has_bytes = is_plain(now) and not (now.is_meta or now.is_quantized)
                (dense if has_bytes else others).append((now, copied))
            self._comparison = ValueComparison(dense), others
        return self._comparison

    def changed_floats(self) -> list[str]:
        """Name the attributes to which a module has since assigned another float, such as a running statistic."""
        return [
            f"{path}.{key}".removeprefix(".")
            for path, module in self._model.named_modules()
            if (before := self._attributes.get(id(module))) is not None
            for key, value in vars(module).items()
            if isinstance(value, float) and value != before.get(key) and not math.isnan(value)
        ]

    def read_numbers(self) -> dict[tuple[str, int], float]:
        """Return the present numbers and scalar tensors in attributes, dicts and variables, by name and place."""
        buffers = {id(own_buffers(each)) for each in self.modules}
        containers = (*(live for live, _ in self._containers), *self._empty)
        tables = [each for each in containers if isinstance(each, dict) and id(each) not in buffers]
        values = {(str(key), id(table)): value for table in tables for key, value in dict.items(table)}
        values |= {(name, id(read)): read() for name, read, _ in self._variables}
        with torch.no_grad():  # PyTorch would otherwise warn of converting a tensor that has a graph.
            return {place: float(value) for place, value in values.items() if _is_number(value)}

    def tables(self) -> list[dict[Any, Any]]:
        """Return the live dicts that the state covers, including those that hold the modules' attributes."""
        return [live for live, saved in self._containers if isinstance(live, dict) and len(saved) <= MAX_ITEMS]

    def variables(self) -> list[tuple[Callable[[], Any], Callable[[Any], object]]]:
        """Return a function that reads, and one that assigns to, each of the script's variables that it covers."""
        return [(read, write) for (_, read, _), write in zip(self._variables, self._writers, strict=True)]

    def _writable(self) -> Iterable[Any]:
        return {id(each): each for each in (*self._buffers.values(), *self._arrays)}.values()

    def _load(self, replacements: dict[int, Any]) -> None:
        for container in filter(None, self._empty):
            _fill(container, ())
        for container, saved in self._containers:
            if replacements and len(saved) <= MAX_ITEMS and not replacements.keys().isdisjoint(map(id, _items(saved))):
                items = [replacements.get(id(each), each) for each in _items(saved)]
                _fill(container, dict(zip(saved, items, strict=True)) if isinstance(saved, dict) else items)
            elif not _has_items(container, saved):
                _fill(container, saved)
        for (module, name), buffer in self._buffers.items():  # The table of a TorchScript module is no dict.
            own_buffers(module)[name] = replacements.get(id(buffer), buffer)
        for table, is_none in self._parameter_names:
            for name in table.keys() - is_none.keys():
                dict.__delitem__(table, name)
            dict.update(table, {name: None for name in is_none if is_none[name]})
        for setter in (*self._setters, *self._global_setters):
            setter()

    def _search(self, modules: list[nn.Module]) -> None:
        packages = {package_of(kind.__module__) for kind in set(map(type, modules))}
        pending: list[Any] = [*modules, *(self._functions or ())]
        seen: set[int] = set()
        classes: set[type] = set()
        while pending or (pending := self._keep_named_members()):
            value = pending.pop()
            if type(value) in _ATOMS or id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, nn.Module):
                if isinstance(table := own_parameters(value), dict):
                    seen.add(id(table))
                    self._parameter_names.append((table, {name: each is None for name, each in dict.items(table)}))
                    for parameter in filter(_has_own_class, dict.values(table)):
                        pending += self._keep_attributes(parameter)
                for key, buffer in own_buffers(value).items():
                    if buffer is not None:
                        self._buffers[value, key] = buffer
                pending += self._keep_attributes(value)
                if self._functions is not None and type(value) not in classes:
                    classes.add(type(value))
                    pending.append(inspect.getattr_static(type(value), "forward"))
                    self._add_namespaces(type(value))
            elif isinstance(value, (dict, list, set, deque)):
                pending += self._keep(value)
            elif isinstance(value, tuple):
                pending += value[:MAX_ITEMS]
            elif isinstance(value, FunctionType | MethodType | functools.partial):
                pending += () if self._functions is None else self._keep_variables(value)
            elif isinstance(value, type | ModuleType):
                self._add_namespaces(value)
            elif isinstance(value, Tensor | np.ndarray):
                self._arrays += [value] if self._functions is not None and _is_small_array(value) else []
            elif (setter := generator_setter(value)) is not None:
                self._setters.append(setter)
                self._generators.append((value, generator_state(value)))
            elif is_entered(value, packages):
                pending += self._keep_attributes(value)
                self._add_namespaces(type(value))

    def _add_namespaces(self, owner: type | ModuleType) -> None:
        """Note a class with its bases, or a Python module, if they are the script's."""
        if self._functions is None:
            return
        for each in owner.__mro__ if isinstance(owner, type) else [owner]:
            if is_script(each.__module__ if isinstance(each, type) else each.__name__):
                self._namespaces.setdefault(each, set())

    def _keep_named_members(self) -> list[Any]:
        """Keep and return the further members of those namespaces that the code so far names, or may call unnamed."""
        found: list[Any] = []
        for owner, kept in self._namespaces.items():
            members = vars(owner)
            for name in sorted(members.keys() & self._names - kept):
                kept.add(name)
                value = members[name]
                if isinstance(value, staticmethod | classmethod):
                    found.append(value.__func__)
                elif isinstance(value, property):
                    found += [value.fget, value.fset]
                elif isinstance(value, FunctionType):
                    found.append(value)
                elif not (name.startswith("__") or (is_autograd_function(owner) and not self._follows_backward)):
                    found.append(value)
                    self._setters.append(functools.partial(_reassign, owner, name, value))
                    self._variables.append((name, functools.partial(members.get, name), value))
                    self._writers.append(functools.partial(_reassign, owner, name))
        return found

    def _keep(self, container: Any) -> Iterable[Any]:
        """Copy a container, and return the items to search."""
        if not container:
            self._empty.append(container)
            return ()
        saved = _shallow_copy(container)
        self._containers.append((container, saved))
        return _items(saved) if len(saved) <= MAX_ITEMS else ()

    def _keep_attributes(self, owner: object) -> Iterable[Any]:
        saved = self._attributes[id(owner)] = dict(vars(owner))
        self._containers.append((vars(owner), saved))
        if is_script(type(owner).__module__):
            self._script_attributes.append(saved)
        others = []
        for value in saved.values():  # Most are empty hook tables, which need no copy.
            if (kind := type(value)) in _TABLES and not value:
                self._empty.append(value)
            elif kind not in _ATOMS:
                others.append(value)
                if _is_small_array(value):
                    self._arrays.append(value)
        return others

    def _keep_variables(self, function: Any) -> list[Any]:
        """Keep the enclosing and global variables that a function of the script names, and return their values."""
        if isinstance(function, MethodType):
            return [function.__self__, function.__func__]
        if isinstance(function, functools.partial):
            return [function.func, function.args, *function.keywords.values()]
        names = [name for code in nested_code(function.__code__) for name in code.co_names]
        self._names.update(names)  # A library's `forward` may call a method that the script has overridden.
        if not is_script(function.__globals__.get("__name__", "")):
            return [getattr(function, "__wrapped__", None)]
        scope = function.__globals__
        named = {name: scope[name] for name in global_names(function.__code__) if name in scope}
        self._setters.append(functools.partial(scope.update, named))
        self._variables += [(name, functools.partial(scope.get, name), value) for name, value in named.items()]
        self._writers += [functools.partial(scope.__setitem__, name) for name in named]
        values = [*named.values(), function.__defaults__]
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                values.append(cell.cell_contents)
                self._setters.append(functools.partial(CellType.__setattr__, cell, "cell_contents", values[-1]))
                self._variables.append((name, functools.partial(getattr, cell, "cell_contents", None), values[-1]))
                self._writers.append(functools.partial(setattr, cell, "cell_contents"))
        return values


class _Containers:
    """Compares containers with their shallow copies. A large model has thousands, so the usual case loops in C."""

    def __init__(self, pairs: list[tuple[Any, Any]], empty: list[Any]) -> None:
        self._pairs = pairs
        self._empty = empty
        self._live: list[Any] = [_items(container) for container, _ in pairs]
        self._lengths = [len(saved) for _, saved in pairs]
        self._items = [item for _, saved in pairs for item in _items(saved)]

    def changed_values(self) -> list[Any]:
        found = [item for container in filter(None, self._empty) for item in _items(container)]
        has_lengths = list(map(len, self._live)) == self._lengths
        if has_lengths and all(map(operator.is_, chain.from_iterable(self._live), self._items)):
            return found
        for container, before in self._pairs:
            if not _has_items(container, before):
                pairs = zip_longest(_items(container), _items(before))
                received = [now for now, then in pairs if not _is_same(now, then)]
                found += received if received or len(container) == len(before) else [None]
        if not found:  # The items are equal but not identical. Let the next call take the fast path again.
            self._items = list(chain.from_iterable(self._live))
        return found


class _Parts(NamedTuple):
    """A state's containers: those of libraries' layers, and the rest."""

    layers: _Containers
    others: _Containers


def overwrite(tensor: Tensor, values: Tensor) -> None:
    """Give a tensor its earlier values, unnoticed by autograd."""
    if tensor.layout is torch.strided and not tensor.is_meta and not tensor.equal(values):
        if tensor.shape != values.shape:
            PLAIN_DATA.__set__(tensor, values.clone())
        else:
            with torch.inference_mode():
                PLAIN_DATA.__get__(tensor).copy_(values)


def is_plain(value: Any) -> bool:
    """Return whether this is a tensor or parameter with one ordinary storage."""
    return type(value) in (Tensor, nn.Parameter) and value.layout is torch.strided and not value.is_nested


def _is_small_array(value: Any) -> bool:
    kind = type(value)
    is_array = kind is np.ndarray or (kind is Tensor and not value.requires_grad and not value.is_nested)
    return is_array and math.prod(value.shape) <= SMALL_ELEMENTS


def _is_number(value: Any) -> bool:
    if type(value) is Tensor:
        return is_plain(value) and value.numel() == 1 and not (value.is_meta or value.is_complex())
    return type(value) is float or (type(value) is int and value.bit_length() < 64)


def is_autograd_function(owner: object) -> bool:
    """Its class attributes belong to the backward pass too, which no snapshot follows."""
    return isinstance(owner, type) and issubclass(owner, torch.autograd.Function)


def _reassign(owner: object, name: str, value: object) -> None:
    if vars(owner).get(name) is not value:  # An enum refuses even its own value.
        setattr(owner, name, value)


def _is_same(now: Any, before: Any) -> bool:
    return now is before or (type(now) is type(before) and type(now) in _ATOMS | {torch.Size} and bool(now == before))


def _has_values(now: Any, copied: Any) -> bool:
    if not isinstance(now, Tensor):
        return bool(now.shape == copied.shape and now.tobytes() == copied.tobytes())
    if now.layout is not torch.strided or now.is_meta or now.equal(copied):
        return True
    return now.shape == copied.shape and now.allclose(copied, rtol=0, atol=0, equal_nan=True)


def _has_own_class(parameter: Any) -> bool:
    """The attributes of such a parameter belong to its layer's state, as the scales of a quantized weight do."""
    kind = type(parameter)
    return (
        kind is not nn.Parameter and nn.Parameter in kind.__mro__ and package_of(kind.__module__) not in NEVER_ENTERED
    )


def _copy(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value.copy()
    vars(copied := value.clone()).update(vars(value) if is_plain(value) else {})
    return copied


def _items(container: Any) -> Iterable[Any]:
    """Return a live view of what is stored. A dict subclass may compute other values, as a lazy registry does."""
    items: Iterable[Any] = _base(container).values(container) if isinstance(container, dict) else container
    return items


def _shallow_copy(container: Any) -> Any:
    if isinstance(container, dict):
        return dict(_base(container).items(container))
    return set(container) if isinstance(container, set) else list(container)


def _base(container: Any) -> Any:
    """Return the built-in class, because a subclass may forbid changes or, as `Counter` does, redefine them."""
    if isinstance(container, dict):
        return OrderedDict if isinstance(container, OrderedDict) else dict
    return list if isinstance(container, list) else set if isinstance(container, set) else deque


def _has_items(container: Any, saved: Any) -> bool:
    if isinstance(container, set):
        return bool(container == saved)
    stored = _base(container).keys(container) if isinstance(container, dict) else container
    if len(stored) != len(saved) or not all(map(operator.is_, stored, saved)):
        return False
    return not isinstance(saved, dict) or all(map(operator.is_, _items(container), saved.values()))


def _fill(container: Any, saved: Any) -> None:
    """Replace the items in place, because hooks' handles and the script refer to the container itself."""
    base = _base(container)
    base.clear(container)
    if isinstance(container, dict):
        for key in saved:
            base.__setitem__(container, key, saved[key])
    else:
        (base.update if base is set else base.extend)(container, saved)
