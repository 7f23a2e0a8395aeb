"""Seed the global random generators, and restore their states after a block."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import numpy as np
import torch

RNG_LOCK = threading.RLock()
"""Held while the global random states are swapped, because other threads may be workers too."""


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
