"""NCCL process groups, configured so that a process survives the failure of its peers."""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent import futures
from typing import Any

import torch
import torch.distributed as dist

from paceline.links.transport.interfaces import interface_of

MODE = "TORCH_NCCL_BLOCKING_WAIT"
"""Disables the watchdog of new groups, which would kill this process when a peer fails."""

POLL_S = 50e-6

CONNECT_TIMEOUT_S = 60.0
"""The time allowed for a first sum, once all members have arrived."""

DEVICE_TYPES = {"cuda"}


def has_nccl(device: torch.device) -> bool:
    """Return whether NCCL can sum tensors on this device."""
    return device.type in DEVICE_TYPES and hasattr(dist, "ProcessGroupNCCL")


def create_group(store: dist.Store, rank: int, size: int, host: str) -> Any:
    """Create a process group without blocking. Unless the user has named a network, it uses that of `host`."""
    if interface := interface_of(host):  # NCCL would take the first one, which may be a container's or miss a VPN.
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")
    before = os.environ.get(MODE)
    os.environ[MODE] = "1"
    try:
        return dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())
    finally:
        if before is None:
            del os.environ[MODE]
        else:
            os.environ[MODE] = before


def connect(process_group: Any, device: torch.device, is_aborted: Callable[[], bool], poll_s: float) -> None:
    """Make a first sum, in which NCCL connects. Raises RuntimeError if that fails, is aborted or takes too long.

    The call cannot be interrupted, so it runs in a thread that may be left behind.
    """
    outcome: futures.Future[None] = futures.Future()

    def body() -> None:
        try:
            torch.accelerator.set_device_index(device)
            wait(process_group.allreduce([torch.zeros(1, device=device)]), lambda: is_abandoned, poll_s)
            outcome.set_result(None)
        except Exception as error:
            outcome.set_exception(error)

    is_abandoned = False
    until_s = time.monotonic() + CONNECT_TIMEOUT_S
    threading.Thread(target=body, name="paceline-nccl", daemon=True).start()
    while not futures.wait([outcome], poll_s).done:
        if is_abandoned := is_aborted() or time.monotonic() > until_s:
            raise RuntimeError(f"NCCL was aborted, or did not connect within {CONNECT_TIMEOUT_S:g} s")
    outcome.result()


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
