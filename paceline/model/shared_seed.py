"""Run a block with the same random numbers on every worker."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

RNG_LOCK = threading.RLock()
"""Held while the global random states are swapped, because other threads may be workers too."""


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed PyTorch, NumPy and `random` for this block, and restore their states afterwards."""
    module = torch.get_device_module(device)
    has_generator = hasattr(module, "get_rng_state") and hasattr(module, "manual_seed")
    with RNG_LOCK:
        python, numpy, cpu = random.getstate(), np.random.get_state(), torch.get_rng_state()
        on_device = module.get_rng_state(device) if has_generator else None
        random.seed(seed)
        np.random.seed(seed % 2**32)
        torch.default_generator.manual_seed(seed)
        if has_generator:
            module.set_rng_state(torch.Generator(device).manual_seed(seed).get_state(), device)
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(numpy)
            torch.set_rng_state(cpu)
            if has_generator:
                module.set_rng_state(on_device, device)
