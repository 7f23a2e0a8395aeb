"""The test device: an imitated accelerator called "fake", behind PyTorch's PrivateUse1 backend.

Call `install` in a process before its first backward pass, or start processes with `environment`.

- `fake_streams.py` checks the order of work. `queue_work` advances its clock, and `counting` counts waits and copies.
- `fake_memory.py` runs the CPU's kernels, and refuses tensors of different devices.
- `fake_module.py` has several devices, each with its own generator, and optionally with a capacity.
- `fake_collectives.py` replaces NCCL.

Unlike on a GPU, autocast changes nothing, and FSDP never frees its gathered parameters.
"""

import ctypes
import os
from pathlib import Path
from typing import Any

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from paceline.model.replica import device_transfer
from paceline.workers.groups import nccl
from tests.devices import fake_collectives, fake_memory, fake_module
from tests.devices.fake_streams import Event, OrderError, Stream, books, counting, current_stream, queue_work

__all__ = ["Event", "OrderError", "Stream", "books", "counting", "environment", "install", "queue_work"]


class Guard(torch._C._acc.DeviceGuard):
    """PyTorch also asks for the device's type while a hook's exception propagates, which would end the process. So
    that exception is taken off, and `_run_backward` raises it again."""

    def type_(self, raise_pending: Any = ctypes.pythonapi.Py_IsInitialized) -> Any:
        try:
            raise_pending()  # Looking up an attribute first would clear the exception if Python's type cache missed.
        except BaseException as error:
            books.errors.append(error)
        return torch._C._autograd.DeviceType.PrivateUse1


def _run_backward(*args: Any, original: Any = torch.autograd._engine_run_backward, **kwargs: Any) -> Any:
    # Autograd has a thread only for the first device of a backend that is written in Python. The switch is set for
    # each pass, because `torch.inference_mode(False)` turns it on again.
    uses_thread = torch.autograd.is_multithreading_enabled() and not fake_module.module.current_device()
    try:
        with torch.autograd.set_multithreading_enabled(uses_thread):
            return original(*args, **kwargs)
    except SystemError:
        if not books.errors:
            raise
    raise books.errors.pop(0)


_libraries: list[torch.library.Library] = []


def install(devices: int = 0) -> torch.device:
    """Register the device once, and return the first one. `devices` sets their number, which is 1 at first."""
    if not _libraries:
        _setup_privateuseone_for_python_backend("fake", fake_module.module, device_guard=Guard())
        _libraries.extend([*fake_memory.register(), fake_collectives.register()])
        fake_module.install()
        torch.autograd._engine_run_backward = _run_backward
        if fake_module.module.capacity_bytes:
            from paceline.split.sharing import common_draws

            common_draws.LARGE = 1 << 12  # Its samples take a few megabytes, which is all that such a device has.
        nccl.DEVICE_TYPES.add("fake")
        device_transfer.STREAMED.add("fake")
        vars(device_transfer).update(
            Stream=Stream, Event=Event, current_stream=current_stream, pinned=fake_memory.pinned
        )
    fake_module.module.count = devices or fake_module.module.count
    return torch.device("fake", 0)


def environment(devices: int = 2, capacity_bytes: int = 0) -> dict[str, str]:
    """Return the variables with which every new Python process has this many devices from its start."""
    folder = Path(__file__).parent
    path = [str(folder / "site"), str(folder.parent.parent), os.environ.get("PYTHONPATH", "")]
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
        "FAKE_DEVICES": str(devices),
        "FAKE_DEVICE_BYTES": str(capacity_bytes),
    }
