"""Seed random generators, and compare and restore their states."""

import functools
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
import xxhash

from paceline.model.tensor_bytes import as_bytes
from paceline.utils.log import notice

RNG_LOCK = threading.RLock()
"""Held while the global random states are swapped, because other threads may be workers too."""

RESEEDED = (
    "a random state was saved on another kind of device, so its generator is seeded anew. Training continues with "
    "other random numbers, such as dropout masks, than an uninterrupted run would draw"
)


def load_state(load: Callable[[torch.Tensor], object], state: torch.Tensor, device: torch.device) -> None:
    """Pass a saved state to `load`, which sets a generator of `device`.

    The CPU, CUDA and MPS refuse each other's states. Such a state becomes a seed, so generators that were equal stay
    equal, and the others stay different.
    """
    try:
        load(state)
    except RuntimeError:
        load(torch.Generator(device).manual_seed(xxhash.xxh32_intdigest(as_bytes(state))).get_state())
        notice(RESEEDED)


def load_generator(generator: torch.Generator, state: torch.Tensor) -> torch.Generator:
    """Restore a script's own generator, which may be on another kind of device than it was, and return it."""
    load_state(generator.set_state, state, generator.device)
    return generator


def seed_python(seed: int) -> None:
    """Seed `random` and NumPy."""
    random.seed(seed)
    np.random.seed(seed % 2**32)


@contextmanager
def python_preserved() -> Iterator[None]:
    """Restore the states of `random` and NumPy afterwards."""
    python = random.getstate()
    numpy = np.random.get_state(legacy=False)
    try:
        yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


def torch_preserved(device: torch.device) -> AbstractContextManager[None]:
    """Restore PyTorch's states for the CPU and `device` afterwards."""
    return torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type)


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed PyTorch, NumPy and `random` for this block, and restore their states afterwards."""
    module = torch.get_device_module(device)
    has_generator = hasattr(module, "get_rng_state") and hasattr(module, "manual_seed")
    with RNG_LOCK, python_preserved():
        cpu = torch.get_rng_state()
        on_device = module.get_rng_state(device) if has_generator else None
        seed_python(seed)
        torch.default_generator.manual_seed(seed)
        if has_generator:
            module.set_rng_state(torch.Generator(device).manual_seed(seed).get_state(), device)
        try:
            yield
        finally:
            torch.set_rng_state(cpu)
            if has_generator:
                module.set_rng_state(on_device, device)


def global_generator_setters() -> list[Callable[[], object]]:
    """Return the calls that bring Python's and NumPy's global generators back to their current states."""
    return [
        functools.partial(random.setstate, random.getstate()),
        functools.partial(np.random.set_state, np.random.get_state(legacy=False)),
    ]


def generator_setter(value: object) -> Callable[[], object] | None:
    """Return the call that brings a random generator back to its current state, or None for other objects."""
    if isinstance(value, torch.Generator):
        return functools.partial(value.set_state, value.get_state())
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return functools.partial(value.setstate, value.getstate())
    if isinstance(value, np.random.RandomState):
        return functools.partial(value.set_state, value.get_state(legacy=False))
    if isinstance(value, np.random.Generator):
        return functools.partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    return None


def numpy_state(state: Any) -> object:
    """Make the state of a legacy NumPy generator comparable."""
    return (state[1].tobytes(), state[2:]) if isinstance(state, tuple) else str(state)


def generator_state(generator: Any) -> object:
    """Return a generator's state in a form that can be compared."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, np.random.RandomState):
        return numpy_state(generator.get_state())
    return generator.getstate() if isinstance(generator, random.Random) else str(generator.bit_generator.state)


def python_random_states() -> object:
    """Return a value that changes with every draw from `random` or from NumPy's global generator."""
    return random.getstate(), numpy_state(np.random.get_state())
