"""NCCL process groups, configured so that a process survives the failure of its peers."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

MODE = "TORCH_NCCL_BLOCKING_WAIT"
"""Disables the watchdog of new groups, which would kill this process when a peer fails."""

POLL_S = 50e-6

DEVICE_TYPES = {"cuda"}


def has_nccl(device: torch.device) -> bool:
    """Return whether NCCL can sum tensors on this device."""
    return device.type in DEVICE_TYPES and hasattr(dist, "ProcessGroupNCCL")


def create_group(store: dist.Store, rank: int, size: int) -> Any:
    """Create a process group without blocking."""
    before = os.environ.get(MODE)
    os.environ[MODE] = "1"
    try:
        return dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())
    finally:
        if before is None:
            del os.environ[MODE]
        else:
            os.environ[MODE] = before


def wait(work: Any, is_aborted: Callable[[], bool], poll_s: float) -> None:
    """Poll for completion, because a timeout in `work.wait` would abort the group. Raises RuntimeError on failure."""
    polled_s = time.perf_counter()
    while not work.is_completed():
        if time.perf_counter() - polled_s > poll_s:
            if is_aborted():
                raise RuntimeError("another member has aborted")
            polled_s = time.perf_counter()
        time.sleep(POLL_S)
    work.wait()


def destroy_group(process_group: Any, is_finished: bool) -> None:
    """Free a group in the background, because that can block on other processes of this host."""

    def body() -> None:
        with contextlib.suppress(RuntimeError):
            (process_group.shutdown if is_finished else process_group.abort)()

    threading.Thread(target=body, name="paceline-nccl", daemon=True).start()
