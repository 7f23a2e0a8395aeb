"""Measure the memory of this process, its host and its accelerators, for `memory` events."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import psutil

from paceline.model.free_memory import free_host_bytes
from paceline.store.events.event_types import MEMORY_PERIOD_S

if TYPE_CHECKING:  # A server that only coordinates does not import PyTorch.
    import torch


class MemorySampler:
    """Reads counters of the operating system and of PyTorch's allocator, and never waits for a device."""

    def __init__(self) -> None:
        self._due_s = -math.inf
        self._devices: Iterable[torch.device] = ()

    def sample(self, devices: Iterable[torch.device] = ()) -> dict[str, Any] | None:
        """Return the fields of an event, or None if none is due. `devices` are accelerators that are already in use."""
        if (now_s := time.monotonic()) < self._due_s and devices == self._devices:
            return None
        self._due_s = now_s + MEMORY_PERIOD_S
        self._devices = devices
        try:
            return {
                "host": socket.gethostname().encode(errors="replace").decode(),
                "pid": os.getpid(),
                "resident_bytes": psutil.Process().memory_info().rss,
                "available_bytes": int(free_host_bytes()),
                "total_bytes": psutil.virtual_memory().total,
                "devices": [found for device in devices if (found := _of_device(device))],
            }
        except OSError, psutil.Error:  # A sandbox may hide /proc.
            return None


def _of_device(device: torch.device) -> tuple[str, int, int] | None:
    """Return a device's name, the bytes that this process's allocator holds on it, and its size."""
    import torch

    with contextlib.suppress(AttributeError, RuntimeError):  # Not every backend has these figures.
        module = torch.get_device_module(device)
        if hasattr(module, "recommended_max_memory"):  # MPS
            return str(device), module.driver_allocated_memory(), module.recommended_max_memory()
        return str(device), module.memory_reserved(device), module.get_device_properties(device).total_memory
    return None
