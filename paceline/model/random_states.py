"""Seed the global random generators, and restore their states after a block."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import numpy as np
import torch
import xxhash

from paceline.log import notice
from paceline.model.tensor_bytes import as_bytes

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
    python, numpy = random.getstate(), np.random.get_state(legacy=False)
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
