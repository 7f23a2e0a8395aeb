"""Measure, compare and restore one value of a script's variable. `variable_capture.py` finds the variables."""

import gc
import itertools
import operator
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from pathlib import PurePath
from types import GeneratorType
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.model.serialization.state_dicts import is_storable
from paceline.model.tensor_bytes import as_bytes, flat
from paceline.train.generators import GENERATORS
from paceline.train.resume.library_objects import SIMPLE
from paceline.train.resume.script_frames import is_read, package_of
from paceline.utils.torch_private import version_of, version_or_zero

LISTS = {list, tuple, set, deque}
DICTS = {dict, OrderedDict, Counter}

MAX_ELEMENTS = 100_000
"""A larger variable is not compared item by item. A kilobyte of a tensor counts as one element."""

INFINITE = float("inf")
HASHED_ELEMENTS = 10_000

NUMBERS = {bool, int, float}
ITERATORS = {type(iter([])), type(iter(())), type(iter(range(0)))}
COUNTING = {type(iter(range(0))), itertools.count}


def is_trainable(thing: Any) -> bool:
    return isinstance(thing, Tensor) and thing.requires_grad and thing.is_leaf


def unwrap(thing: Any) -> Any:
    return dict(thing) if type(thing) is defaultdict else thing


def summary(thing: Any) -> Any:
    """Return plain data that usually changes with a large value or an iterator, or None if it has no known state."""
    kind = type(thing)
    if kind in LISTS | DICTS or kind is defaultdict:
        items = _first_items(thing)
        return id(thing), len(thing), [version_of(item) if _is_buffer(item) else _identity(item) for item in items]
    if issubclass(kind, Tensor):
        return (id(thing), version_of(thing)) if _is_buffer(thing) else None
    if kind is np.ndarray:
        return zlib.crc32(thing.flat[:: thing.size // HASHED_ELEMENTS + 1].tobytes())
    if kind is itertools.count or issubclass(kind, PurePath):
        return repr(thing)
    if kind in ITERATORS:
        return operator.length_hint(thing)
    return _iterator_position(thing)


def _identity(item: Any) -> int:
    """A long list of data keeps its summary when it is shuffled, which a replay repeats."""
    return 0 if type(item) in SIMPLE | LISTS | DICTS else id(item)


def _iterator_position(thing: Any) -> Any:
    """Return how far an iterator has come, or None if it is none, has no position, or reads the training loader."""
    kind = type(thing)
    if kind is itertools.cycle:
        parts = gc.get_referents(thing)
        is_running = any(type(part) is GeneratorType and part.gi_running for part in parts)
        return None if is_running else [len(part) for part in parts if type(part) is list]
    if package_of(str(kind.__module__)) == "torch" and issubclass(kind, Iterator):
        return [value for value in vars(thing).values() if type(value) is int]  # One of them counts its batches.
    if kind is not GeneratorType or thing.gi_running or thing.gi_frame is None:
        return None
    # A generator that reads no counter and no other iterator, as one of random batches, can simply start again.
    frame = thing.gi_frame
    numbers = [
        value for name, value in frame.f_locals.items() if type(value) in NUMBERS and is_read(frame.f_code, name)
    ]
    inner = [each for each in gc.get_referents(thing) if isinstance(each, Iterator) and type(each) not in COUNTING]
    positions = [found for each in inner if (found := summary(each)) is not None]
    return [*numbers, *positions] or None


def _first_items(container: Any) -> list[Any]:
    items = container.values() if isinstance(container, dict) else container
    return list(itertools.islice(items, 100))


def _is_buffer(thing: Any) -> bool:
    return type(thing) is Tensor and not thing.requires_grad and not thing.is_inference()


def elements(thing: Any) -> list[Any]:
    """Return a copy, because a loop over the container itself would raise if a thread of the script changed it."""
    return [*thing.keys(), *thing.values()] if type(thing) in DICTS else list(thing)


def size_of(thing: Any, counts_bytes: bool = True) -> float:
    """Count elements until MAX_ELEMENTS is exceeded. Return infinity for anything but plain data."""
    size = 0.0
    rest = [thing]
    while rest and size <= MAX_ELEMENTS:
        part = rest.pop()
        if type(part) in LISTS | DICTS:
            size += len(part)
            if size <= MAX_ELEMENTS:
                rest.extend(inner for inner in elements(part) if type(inner) not in SIMPLE)
        elif isinstance(part, Tensor) and hasattr(part, "to_local"):  # a view of a split model, which is saved itself
            return INFINITE
        elif isinstance(part, Tensor | np.ndarray | np.generic) and is_storable(part) and not is_trainable(part):
            size += part.nbytes / 1000 if counts_bytes else 0
        elif type(part) not in SIMPLE:
            return INFINITE
    return size


def fingerprint(thing: Any) -> tuple[Any, ...]:
    """Return a value that changes when the content does."""
    kind = type(thing)
    if kind in LISTS | DICTS:
        return kind, tuple(part if type(part) in SIMPLE else fingerprint(part) for part in elements(thing))
    if isinstance(thing, Tensor):  # the checksum catches writes through `.data`
        version = version_or_zero(thing)
        return kind, version, zlib.crc32(as_bytes(flat(thing)[:HASHED_ELEMENTS])), thing.shape, thing.dtype
    if isinstance(thing, np.ndarray):
        return kind, zlib.crc32(np.ascontiguousarray(thing).data), thing.shape
    return kind, thing


def in_place(now: Any, value: Any) -> Any:
    """Return the restored value. Lists and dicts are updated in place, because they may have other references."""
    if now is value:
        return now
    if isinstance(now, dict) and isinstance(value, dict):
        now.clear()
        now.update(value)
        return now
    if isinstance(now, list) and isinstance(value, list):
        now[:] = value
        return now
    return value.to(now.device) if isinstance(now, Tensor) and isinstance(value, Tensor) else value


def advance(iterator: Any, remaining: int) -> bool:
    """Take items from an iterator over a list or a range until so many remain, and return whether that is possible."""
    surplus = operator.length_hint(iterator) - remaining if type(iterator) in ITERATORS else -1
    if surplus > 0:
        deque(itertools.islice(iterator, surplus), maxlen=0)
    return surplus >= 0


def restore(thing: Any, state: Any) -> bool:
    """Load `state` into an object, and return whether its type allows that."""
    if type(thing) in GENERATORS:
        GENERATORS[type(thing)][1](thing, state)
    elif isinstance(thing, nn.Module | Optimizer):
        thing.load_state_dict(state)
    elif is_trainable(thing):
        thing.data.copy_(state)
    else:
        return False
    return True
