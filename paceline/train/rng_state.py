"""Get, seed and restore the global random states of PyTorch, NumPy and `random`."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from paceline.model.random_states import RNG_LOCK, seed_python

States = dict[str, Any]


def states() -> States:
    """Return the current states as plain values and tensors."""
    with RNG_LOCK:
        numpy, python = np.random.get_state(legacy=False), random.getstate()
        found = {"torch": torch.get_rng_state(), "numpy": numpy, "python": python}
        if (devices := _devices()) is not None:
            found["devices"] = [devices.get_rng_state(device) for device in range(devices.device_count())]
        return found


def seed(number: int, with_torch: bool = True) -> None:
    with RNG_LOCK:
        seed_python(number)
        if with_torch:
            torch.manual_seed(number)


def restore(found: Mapping[str, Any]) -> None:
    """Restore the result of `states`, skipping devices that this host lacks."""
    if not found:
        return
    with RNG_LOCK:
        torch.set_rng_state(found["torch"])
        np.random.set_state(found["numpy"])
        random.setstate(found["python"])
        if "devices" in found and (devices := _devices()) is not None:
            for device, state in enumerate(found["devices"][: devices.device_count()]):
                devices.set_rng_state(state, device)


def _devices() -> Any:
    """Return PyTorch's module for the accelerator, if one is in use."""
    kind = torch.accelerator.current_accelerator()  # Asking whether CUDA is available would poison later forks.
    devices = None if kind is None else torch.get_device_module(kind)
    is_used = hasattr(devices, "get_rng_state") and getattr(devices, "is_initialized", torch.accelerator.is_available)()
    return devices if is_used else None
