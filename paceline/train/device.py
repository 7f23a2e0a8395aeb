"""Give each worker process its own device within its host."""

import os
import re
from collections.abc import Callable, Iterable, Sequence

import torch

from paceline.errors import JobError
from paceline.model.device_identity import device_id
from paceline.protocol import messages as m
from paceline.utils.log import notice
from paceline.utils.torch_private import call_at_start, starts_lazily

VARIABLE = "PACELINE_DEVICE"
"""With the value "cpu", paceline chooses no accelerator. Unlike `CUDA_VISIBLE_DEVICES`, it also works for MPS."""

WRONG_DEVICE = re.compile(
    r"on the same device|and weight type|on cpu but expected|is on CPU, but expected|not been allocated on MPS"
    r"|device type tensor to numpy|different devices|indices should be either on cpu",
    re.IGNORECASE,
)
"""PyTorch's messages for a tensor on the wrong device, all of which come as plain RuntimeErrors or TypeErrors."""

_assigned: int | None = None
_listeners: list[Callable[[int], object]] = []


def select_device(local_rank: int) -> torch.device:
    """Pick an accelerator round-robin by `local_rank` and make it current. Return the CPU if there is none."""
    found = None if _is_cpu_only() else torch.accelerator.current_accelerator(check_available=True)
    if found is None:
        return torch.device("cpu")
    index = local_rank % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    return torch.device(found.type, index)


def count_devices() -> int:
    """Return the number of accelerators that `select_device` chooses from."""
    found = None if _is_cpu_only() else torch.accelerator.current_accelerator(check_available=True)
    return 0 if found is None else torch.accelerator.device_count()


def describe_device(index: int | None) -> str:
    """Name an accelerator without selecting it, or the CPU. Without an `index`, name each kind that this host has."""
    found = None if _is_cpu_only() else torch.accelerator.current_accelerator(check_available=True)
    if found is None:
        return "CPU"
    name_of = getattr(torch.get_device_module(found), "get_device_name", lambda _: found.type)
    indices = range(count_devices()) if index is None else [index % count_devices()]
    return " or ".join(dict.fromkeys(map(name_of, indices)))


def assign_device(local_rank: int) -> None:
    """Let `.cuda()` and `device="cuda"` mean this process's own device. Call it before the script runs.

    Selecting a GPU starts its driver, which takes memory and does not survive a fork. So the selection waits until the
    script first uses a GPU. A script that has already chosen a GPU, or has tensors on one, keeps it.
    """
    global _assigned
    if _is_cpu_only():
        return
    _assigned = local_rank
    if local_rank and (kind := torch.accelerator.current_accelerator()) is not None:
        backend = torch.get_device_module(kind)
        if not starts_lazily(backend):
            if torch.accelerator.device_count() > 1:
                select_device(local_rank)
        elif not backend.is_initialized() or not (backend.current_device() or backend.memory_allocated()):
            call_at_start(backend, lambda: select_device(local_rank))
    for listener in _listeners:
        listener(local_rank)


def on_assignment(listener: Callable[[int], object]) -> None:
    """Call `listener` with the local rank if this process is a worker, and whenever it becomes one."""
    _listeners.append(listener)
    if _assigned is not None:
        listener(_assigned)


def describe_devices(devices: Iterable[torch.device]) -> m.Devices | None:
    """Identify the accelerators among `devices`. Return None, without starting any, if there are none."""
    kind = torch.accelerator.current_accelerator()
    if kind is None or not (used := {each.index or 0 for each in devices if each.type == kind.type}):
        return None
    visible = tuple(device_id(torch.device(kind.type, index)) for index in range(torch.accelerator.device_count()))
    return m.Devices(kind.type, tuple(visible[index] for index in sorted(used)), visible)


def warn_of_shared_device(places: Sequence[object], machine: int) -> None:
    """Warn if an earlier machine has this one's accelerator. `places` identifies each machine's."""
    first = places.index(places[machine])
    if first != machine:
        notice(
            f"machines {first} and {machine} share one GPU, and so its speed and memory. If the host has several, give "
            "each command its own with CUDA_VISIBLE_DEVICES, or use one command with --devices all"
        )


def misplaced_tensor_fix(error: BaseException, device: torch.device) -> str:
    """Return the fix if `error` says that a CPU tensor has met a split model on `device`, and otherwise ""."""
    if device.type == "cpu" or not WRONG_DEVICE.search(str(error)):
        return ""
    return (
        f"prepare() has put the split model on {device}: move each batch with .to(worker.device) and results back with "
        f".cpu(), or set {VARIABLE}=cpu to train on the CPU"
    )


def _is_cpu_only() -> bool:
    if (value := os.environ.get(VARIABLE, "")) not in ("", "cpu"):
        fix = f"set {VARIABLE}=cpu or unset it, and choose among GPUs with CUDA_VISIBLE_DEVICES"
        raise JobError(f"{VARIABLE} = {value!r} in the environment", fix)
    return bool(value)
