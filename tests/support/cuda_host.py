"""Replace the CUDA driver beneath PyTorch's Python layer, whose lazy start-up then runs as on a host with two GPUs.

No tensor can live on these GPUs. For that, see `tests/devices/`.
"""

import os
import threading
from types import SimpleNamespace

import pytest
import torch
import torch._dynamo  # Its import would look for more of the driver.

from paceline.train import device


class PerThread(threading.local):
    """Each thread has its own `current` device, as in CUDA."""

    current = 0


def install(patch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Return the driver's state: the process that has `started` it, or 0, and the bytes that are `allocated`."""
    driver, thread = SimpleNamespace(started=0, allocated=0), PerThread()

    def start() -> int:
        driver.started = driver.started or os.getpid()
        return 2

    def select(index: int) -> None:
        torch.cuda._lazy_init()
        thread.current = index

    natives = {
        "_accelerator_getAccelerator": lambda: torch.device("cuda"),
        "_accelerator_setDeviceIndex": select,
        "_cuda_setDevice": select,
        "_cuda_getDevice": lambda: thread.current,
        "_cuda_getDeviceCount": start,
        "_cuda_init": start,
    }
    python = {
        "_cudart": object(),
        "_initialized": False,
        "_queued_calls": [],
        "_cached_device_count": None,
        "_device_count_nvml": lambda: 2,
        "_is_in_bad_fork": lambda: driver.started not in (0, os.getpid()),
        "_lazy_seed_tracker": SimpleNamespace(get_calls=list, queue_seed_all=lambda *_: None),
        "manual_seed_all": lambda _: None,
        "get_rng_state": lambda *_: torch.zeros(1, dtype=torch.uint8),
        "set_rng_state": lambda *_: None,
        "memory_allocated": lambda: driver.allocated,
        "get_device_properties": lambda index: SimpleNamespace(uuid=f"GPU-{index}"),
    }
    for owner, values in ((torch._C, natives), (torch.cuda, python)):
        for name, value in values.items():
            patch.setattr(owner, name, value, raising=False)
    patch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK", raising=False)  # Importing Lightning sets it.
    patch.setattr(device, "_assigned", None)
    return driver
