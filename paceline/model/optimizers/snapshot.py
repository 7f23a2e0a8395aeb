"""Copy the whole state of a custom optimizer to another worker or into a checkpoint, without pickling.

`state_dict()` is not enough: it omits attributes and often wrapped optimizers, and loading it casts the state's dtype.
A snapshot is a MessagePack tree of `[kind, ...]` nodes. It is restored in place, so shared references stay shared.
"""

import random
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection
from enum import Enum
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers.paged import is_page_registry, is_paged, page_state
from paceline.model.random_states import load_generator
from paceline.model.serialization.optimizer_state import SCALAR_KEYS, State
from paceline.model.serialization.state_dicts import is_storable
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_name, dtype_of, from_bytes

Node = list[Any]

SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, deque, torch.Size)}
ABSENT = object()

REST = "=rest"
"""The field of a parameter's flat state that holds, as bytes, its other entries and those of wrapped optimizers."""


def is_flat(key: Any, value: Any) -> bool:
    """Return True for a state entry that a checkpoint can store under its parameter's name."""
    if isinstance(value, Tensor):
        return isinstance(key, str) and not hasattr(value, "__tensor_flatten__") and is_storable(value)
    return isinstance(key, str) and (value is None or type(value) in (bool, int, float, str))


def flat_state(optimizer: Optimizer, parameter: Tensor) -> State:
    """Return all state of one parameter as plain tensors and scalars. The tensors are not copied."""

    def is_restorable(key: Any, value: Any) -> bool:
        if not (is_flat(key, value) and isinstance(value, Tensor)):
            return is_flat(key, value)
        return value.is_contiguous() and (value.is_cpu if key in SCALAR_KEYS else value.device == parameter.device)

    entries = [state.get(parameter) for state in custom.states(optimizer)]
    flat = {}
    if entries and isinstance(first := entries[0], dict):
        flat = {key: value for key, value in first.items() if is_restorable(key, value)}
        entries[0] = {key: value for key, value in first.items() if key not in flat} or None
    if any(entry is not None for entry in entries):
        data = msgspec.msgpack.encode(list(map(_Encoder(optimizer).encode, entries)))
        flat[REST] = from_bytes(data, torch.uint8, [len(data)])
    return flat


@torch.no_grad()
def load_flat_state(optimizer: Optimizer, parameter: Tensor, flat: State) -> None:
    """Load the result of `flat_state`. Raises OptimizerError like `restore`."""
    states = custom.states(optimizer)
    if REST in flat:
        decoder = _Decoder(optimizer)
        for state, node in zip(states, msgspec.msgpack.decode(as_bytes(flat[REST])), strict=True):
            if (entry := decoder.decode(node, state.get(parameter, ABSENT))) is not None:
                state[parameter] = entry
    if own := {key: value for key, value in flat.items() if key != REST}:
        states[0].setdefault(parameter, {}).update(own)
    for state in states if flat else ():
        if isinstance(entry := state.get(parameter), dict):
            page_state(optimizer, parameter, entry)


def drop_state(optimizer: Optimizer, parameters: Collection[Tensor]) -> None:
    """Remove the state of these parameters, also from wrapped optimizers."""
    for state in custom.states(optimizer):
        for parameter in parameters:
            state.pop(parameter, None)


def snapshot(optimizer: Optimizer, stored: Collection[Tensor] = (), is_common: bool = False) -> bytes:
    """Serialize everything that an optimizer holds, except the script's settings.

    Args:
        optimizer: The optimizer.
        stored: Parameters whose flat state is stored elsewhere. The caller loads that state before `restore`.
        is_common: Whether to leave out all that `flat_state` returns for the parameters. `restore` then keeps that.
    """
    usage = custom.usage(optimizer)
    encoder = _Encoder(optimizer, stored, is_common)
    spaces = [
        {
            key: encoder.encode(value)
            for key, value in custom.entries(space).items()
            if (index, key) in usage.running or not (custom.is_scalar(value) or custom.is_tensor_lr(key, value))
        }
        for index, space in enumerate(custom.namespaces(optimizer))
    ]
    masters = [encoder.encode(master.detach()) for master in _masters(optimizer)]
    return msgspec.msgpack.encode([spaces, masters, sorted(usage.running), usage.is_evaluating])


@torch.no_grad()
def restore(optimizer: Optimizer, data: Bytes, absent: Collection[Tensor] = ()) -> None:
    """Load a snapshot into an optimizer that was built the same way, without the state of the `absent` parameters.

    Raises:
        OptimizerError: The optimizer has another structure, or lacks an object that only its own code can create.
    """
    usage = custom.usage(optimizer)
    decoder = _Decoder(optimizer, absent)
    spaces = custom.namespaces(optimizer)
    saved, masters, running, usage.is_evaluating = msgspec.msgpack.decode(data)
    if (len(saved), len(masters)) != (len(spaces), len(_masters(optimizer))):
        raise OptimizerError(
            f"the state of {type(optimizer).__name__} comes from one that wraps other optimizers or param groups",
            "build the whole optimizer before prepare(), the same way on every worker and on resume",
        )
    for space, nodes in zip(spaces, saved, strict=True):
        decoder.update(space, nodes)
    for master, node in zip(_masters(optimizer), masters, strict=True):
        master.copy_(decoder.decode(node))
    usage.running |= {(index, key) for index, key in running}
    for each in filter(is_paged, custom.nested(optimizer)):
        for parameter in custom.parameters_of(each):
            page_state(each, parameter, each.state.get(parameter, {}))


def outline(optimizer: Optimizer) -> list[dict[str, Node]]:
    """Return the nodes of a snapshot for each namespace, without reading any tensor's values."""
    encoder = _Outliner(optimizer)
    spaces = map(custom.entries, custom.namespaces(optimizer))
    return [{key: encoder.encode(value) for key, value in space.items()} for space in spaces]


def tensor_subclass(name: str, module: str) -> Any:
    """Return a class of wrapper tensors, or None. Nothing is imported, so a checkpoint cannot choose code to run."""
    cls = vars(sys.modules[module]).get(name) if module in sys.modules else None
    is_wrapper = isinstance(cls, type) and issubclass(cls, Tensor) and hasattr(cls, "__tensor_unflatten__")
    return cls if is_wrapper else None


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return list({id(p): p for each in custom.nested(optimizer) for p in custom.parameters_of(each)}.values())


def _masters(optimizer: Optimizer) -> list[Tensor]:
    """Return the tensors that only wrapped optimizers train, such as float32 master weights."""
    return _parameters(optimizer)[len(custom.parameters_of(optimizer)) :]


def _package(thing: Any) -> str:
    return str(type(thing).__module__).partition(".")[0]


class _Encoder:
    def __init__(self, optimizer: Optimizer, stored: Collection[Tensor] = (), is_common: bool = False) -> None:
        self._states = set(map(id, custom.states(optimizer))) if is_common else set()
        self._omitted = set(map(id, custom.parameters_of(optimizer))) if is_common else set()
        self._positions = {id(p): position for position, p in enumerate(_parameters(optimizer))}
        self._packages = {_package(each) for each in custom.nested(optimizer)} - {"torch"}
        self._stored = {id(optimizer.state[p]) for p in stored if p in optimizer.state}
        self._seen = {id(space) for space in custom.namespaces(optimizer)}

    def encode(self, value: Any) -> Node:
        if type(value) is int and value in self._positions:  # some optimizers key their state by id(parameter)
            return ["id", self._positions[value]]
        if value is None or type(value) in (bool, int, float, str, bytes):
            return ["value", value]
        if id(value) in self._positions:
            return ["parameter", self._positions[id(value)]]
        if isinstance(value, Tensor) and is_storable(value) and hasattr(value, "__tensor_flatten__"):
            names, context = value.__tensor_flatten__()
            cls = type(value)
            parts = self.encode([{name: getattr(value, name) for name in names}, context, value.shape, value.stride()])
            return ["subclass", cls.__name__, cls.__module__, parts]
        if isinstance(value, Tensor) and is_storable(value):
            return self._tensor(value)
        if isinstance(value, np.ndarray | np.generic) and is_storable(value):
            return ["numpy", self.encode(torch.from_numpy(np.array(value))), isinstance(value, np.generic)]
        if isinstance(value, torch.dtype):
            return ["dtype", dtype_name(value)]
        if isinstance(value, torch.device):
            return ["device", value.type == "cpu"]
        if isinstance(value, torch.Generator):
            return ["generator", self.encode(value.get_state())]
        if type(value) is random.Random:
            return ["random", self.encode(value.getstate())]
        if type(value) in SEQUENCES.values():
            return ["sequence", type(value).__name__, list(map(self.encode, value)), getattr(value, "maxlen", None)]
        if id(value) in self._states:
            keys = [key for key in value if id(key) not in self._omitted]
            return ["entries", [[self.encode(key), self.encode(value[key])] for key in keys]]
        if type(value) in (dict, defaultdict, OrderedDict) and id(value) not in self._seen:
            return ["dict", [[self.encode(key), self._item(value, key)] for key in value]]
        if self._is_helper(value) and id(vars(value)) not in self._seen:
            self._seen.add(id(vars(value)))
            return ["object", type(value).__name__, {key: self.encode(item) for key, item in vars(value).items()}]
        return ["keep", type(value).__name__]

    def _tensor(self, value: Tensor) -> Node:
        strides = torch.empty_like(value, device="meta").stride()
        return ["tensor", dtype_name(value.dtype), tuple(value.shape), strides, value.is_cpu, as_bytes(value)]

    def _item(self, mapping: dict[Any, Any], key: Any) -> Node:
        is_stored = id(mapping) in self._stored and is_flat(key, mapping[key])
        return ["keep", key] if is_stored else self.encode(mapping[key])

    def _is_helper(self, value: Any) -> bool:
        """Return True for an object from the optimizer's own package, such as a preconditioner."""
        is_own = _package(value) in self._packages and hasattr(value, "__dict__")
        return is_own and not isinstance(value, torch.nn.Module | Enum | type) and not is_page_registry(value)


class _Outliner(_Encoder):
    def _tensor(self, value: Tensor) -> Node:
        return ["tensor"]


class _Decoder:
    def __init__(self, optimizer: Optimizer, absent: Collection[Tensor] = ()) -> None:
        self._absent = set(map(id, absent))
        self._name = type(optimizer).__name__
        self._parameters = _parameters(optimizer)
        self._device = self._parameters[0].device
        self._written = {id(parameter) for parameter in self._parameters}

    def update(self, namespace: dict[str, Any], nodes: dict[str, Node]) -> None:
        """Restore attributes. Functions and other foreign objects stay as they are."""
        for key, node in nodes.items():
            if node[0] != "keep":
                namespace[key] = self.decode(node, namespace.get(key, ABSENT))

    def decode(self, node: Node, current: Any = ABSENT) -> Any:
        """Return the value of a node, reusing `current` where possible."""
        match node:
            case ["value", value]:
                return value
            case ["parameter", position]:
                self._device = self._parameters[position].device  # its state follows
                return self._parameters[position]
            case ["id", position]:
                return id(self.decode(["parameter", position]))
            case ["device", is_cpu]:
                return torch.device("cpu") if is_cpu else self._device
            case ["tensor", dtype, shape, strides, is_cpu, data]:
                return self._tensor(from_bytes(data, dtype_of(dtype), shape), strides, is_cpu, current)
            case ["subclass", name, module, parts]:
                if (cls := tensor_subclass(name, module)) is not None:
                    return cls.__tensor_unflatten__(*self.decode(parts))
            case ["numpy", tensor, is_number]:
                array = self.decode(tensor).numpy()
                return array[()] if is_number else array
            case ["dtype", name]:
                return dtype_of(name)
            case ["generator", state]:
                generator = current if isinstance(current, torch.Generator) else torch.Generator(self._device)
                return load_generator(generator, self.decode(state))
            case ["random", state]:
                source = current if isinstance(current, random.Random) else random.Random()
                source.setstate(self.decode(state))
                return source
            case ["sequence", kind, nodes, maxlen]:
                old = dict(enumerate(current)) if type(current) is SEQUENCES[kind] else {}
                items = [self.decode(item, old.get(index, ABSENT)) for index, item in enumerate(nodes)]
                if kind == "list" and isinstance(current, list):
                    current[:] = items
                    return current
                return deque(items, maxlen) if kind == "deque" else SEQUENCES[kind](items)
            case ["dict" | "entries" as kind, pairs]:
                mapping = current if isinstance(current, dict) else {}
                before = dict(mapping)
                if kind == "dict":
                    mapping.clear()
                for key_node, item in pairs:
                    if id(key := self.decode(key_node)) not in self._absent:
                        mapping[key] = self.decode(item, before.get(key, ABSENT))
                return mapping
            case ["object", name, nodes] if type(current).__name__ == name:
                self.update(vars(current), nodes)
                return current
            case ["keep", _] if current is not ABSENT:
                return current
        raise OptimizerError(
            f"the state of {self._name} holds a {node[1]}, which cannot be restored without pickling",
            "keep tensors, numbers, lists and dicts there; or train with a fixed set of workers and without resuming",
        )

    def _tensor(self, values: Tensor, strides: list[int], is_cpu: bool, current: Any) -> Tensor:
        layout = values.shape, values.dtype, tuple(strides)
        fits = isinstance(current, Tensor) and (current.shape, current.dtype, current.stride()) == layout
        if not fits or id(current) in self._written:
            device = "cpu" if is_cpu else self._device
            current = torch.empty_strided(values.shape, strides, dtype=values.dtype, device=device)
        self._written.add(id(current))
        return current.copy_(values)
