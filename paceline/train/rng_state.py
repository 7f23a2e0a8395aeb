"""Get, seed and restore the global random states of PyTorch, NumPy and `random`."""

import pickle
import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from paceline.model.random_states import RNG_LOCK, load_state, seed_python
from paceline.model.tensor_bytes import as_bytes

States = dict[str, Any]


def states(with_devices: bool = True) -> States:
    """Return the current states as plain values and tensors.

    The accelerators' states start with the current one's, because a resumed worker may get another accelerator.
    """
    with RNG_LOCK:
        numpy = np.random.get_state(legacy=False)
        python = random.getstate()
        found = {"torch": torch.get_rng_state(), "numpy": numpy, "python": python}
        if with_devices and (devices := accelerator_module()) is not None:
            found["devices_from_current"] = [devices.get_rng_state(index) for index in _from_current(devices)]
        return found


def fingerprint(found: States) -> tuple[object, ...]:
    """Return a value that is equal for equal results of `states`. It costs far less than encoding them.

    >>> before = fingerprint(states())
    >>> _ = random.random()
    >>> before == fingerprint(states()), fingerprint(states()) == fingerprint(states())
    (False, True)
    """
    tensors = [found["torch"], *found.get("devices_from_current", ())]
    return found["python"], pickle.dumps(found["numpy"]), *(bytes(as_bytes(each)) for each in tensors)


def seed(number: int, with_torch: bool = True) -> None:
    with RNG_LOCK:
        seed_python(number)
        if with_torch:
            torch.manual_seed(number)


def derived_seed(*numbers: int) -> int:
    """Return a seed that depends on all `numbers`. Their sum could be a seed that a script gives to another worker."""
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


def restore(found: Mapping[str, Any]) -> None:
    """Restore the result of `states`, skipping devices that this host lacks, and reseeding those of another kind."""
    if not found:
        return
    with RNG_LOCK:
        torch.set_rng_state(found["torch"])
        np.random.set_state(found["numpy"])
        random.setstate(found["python"])
        if (devices := accelerator_module()) is not None:
            by_index = zip(range(devices.device_count()), found.get("devices", ()), strict=False)  # older checkpoints
            from_current = zip(_from_current(devices), found.get("devices_from_current", ()), strict=False)
            for index, state in (*by_index, *from_current):
                _restore_device(devices, index, state)


def _restore_device(devices: Any, index: int, state: torch.Tensor) -> None:
    device = torch.device(str(torch.accelerator.current_accelerator()), index)
    load_state(lambda usable: devices.set_rng_state(usable, index), state, device)


def _from_current(devices: Any) -> list[int]:
    count = devices.device_count()
    current = getattr(devices, "current_device", int)()  # MPS has no such function.
    return [(current + offset) % count for offset in range(count)]


def accelerator_module() -> Any:
    """Return PyTorch's module for the accelerator, if one is in use."""
    kind = torch.accelerator.current_accelerator()  # Asking whether CUDA is available would poison later forks.
    devices = None if kind is None else torch.get_device_module(kind)
    is_used = hasattr(devices, "get_rng_state") and getattr(devices, "is_initialized", torch.accelerator.is_available)()
    return devices if is_used else None
