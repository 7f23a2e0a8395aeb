"""Find the private random generators of a loader or dataset, and get and set their states."""

import contextlib
import random
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from paceline.model.random_states import load_generator

MAX_MEMBERS = 1000
"""A larger container is considered data, and is not searched."""

GENERATORS: dict[type, tuple[Callable[[Any], Any], Callable[[Any, Any], Any]]] = {
    torch.Generator: (torch.Generator.get_state, load_generator),
    random.Random: (random.Random.getstate, random.Random.setstate),
    np.random.RandomState: (lambda state: state.get_state(legacy=False), np.random.RandomState.set_state),
    np.random.Generator: (lambda g: g.bit_generator.state, lambda g, state: setattr(g.bit_generator, "state", state)),
}
"""The state getter and setter of each type of random generator."""


def kind_of(thing: Any) -> type | None:
    """Return the key of `GENERATORS` that `thing` is an instance of."""
    return next((kind for kind in GENERATORS if isinstance(thing, kind)), None)


def get_state(generator: Any) -> Any:
    return GENERATORS[kind_of(generator) or type(generator)][0](generator)


def set_state(generator: Any, state: Any) -> None:
    GENERATORS[kind_of(generator) or type(generator)][1](generator, state)


def find(
    thing: Any, seen: set[int] | None = None, depth: int = 8, is_wanted: Callable[[Any], object] = kind_of
) -> Iterator[Any]:
    """Yield the generators in an object's attributes, small containers and functions, in a repeatable order.

    With `is_wanted`, yield the objects that it selects instead.
    """
    seen = set() if seen is None else seen
    if id(thing) in seen or not depth or isinstance(thing, ModuleType | type | torch.Tensor | random.SystemRandom):
        return
    seen.add(id(thing))
    members: list[Any] = []
    if is_wanted(thing):
        yield thing
    elif isinstance(thing, FunctionType):
        members = [thing.__globals__.get(name) for name in thing.__code__.co_names]
        with contextlib.suppress(ValueError):  # an empty cell
            members += [cell.cell_contents for cell in thing.__closure__ or ()]
    elif isinstance(thing, list | tuple | dict):
        members = [] if len(thing) > MAX_MEMBERS else list(thing.values() if isinstance(thing, dict) else thing)
    elif hasattr(thing, "__dict__"):
        methods = (getattr(type(thing), name, None) for name in ("__getitem__", "__iter__", "__call__"))
        members = [*vars(thing).values(), *methods]
    for member in members:
        yield from find(member, seen, depth - 1, is_wanted)
