"""Present the workers to accelerate as its processes, without letting it start DDP or divide a loader itself."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import torch
from accelerate import DistributedType
from accelerate.state import AcceleratorState, PartialState

from paceline.errors import ScriptError
from paceline.integrations import guards
from paceline.integrations.huggingface import main_process
from paceline.train.lockstep import Lockstep

LAUNCHER_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")

ONE_PROCESS = {"num_processes": 1, "distributed_type": DistributedType.NO}


class ProcessCount(int):
    """`num_processes`, which notes the `products` that a script forms with it, such as a scheduler's length for DDP."""

    def __init__(self, _: int) -> None:
        self.products: set[int] = set()

    def __mul__(self, other: Any) -> Any:
        if isinstance(product := int(self) * other, int) and product:
            self.products.add(product)
        return product

    __rmul__ = __mul__

    def __reduce__(self) -> Any:
        return int, (int(self),)


@contextlib.contextmanager
def launcher_hidden() -> Iterator[None]:
    """Temporarily remove the environment variables from which accelerate would start a process group."""
    hidden = {name: os.environ.pop(name) for name in LAUNCHER_VARIABLES if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def configure_process(lockstep: Lockstep, cpu: bool) -> Any:
    """Return accelerate's state, set to this worker's rank and device until the worker leaves."""
    lockstep.provide_process_group()
    with launcher_hidden():
        state = PartialState(cpu=cpu)
    main_process.apply(lockstep)
    device = state.device if state.device.type == "cpu" else lockstep.worker.device
    if device.type != "cpu" and device.index is not None:  # The libraries may have selected GPU 0 since.
        torch.accelerator.set_device_index(device.index)
    _update(
        ONE_PROCESS | {"process_index": lockstep.rank, "local_process_index": lockstep.local_rank, "device": device}
    )
    if lockstep.world > 1:
        kind = DistributedType.MULTI_GPU if device.type == "cuda" else DistributedType.MULTI_CPU
        _update({"num_processes": ProcessCount(lockstep.world), "distributed_type": kind})
        lockstep.loop.cleanup.callback(_update, ONE_PROCESS)
    return state


@contextlib.contextmanager
def as_one_process(is_main: bool | None = None) -> Iterator[None]:
    """Let the libraries act as if they were not distributed. `is_main` decides whether they write files."""
    indices = {} if is_main is None else dict.fromkeys(("process_index", "local_process_index"), int(not is_main))
    before = {name: getattr(PartialState(), name) for name in ONE_PROCESS | indices}
    _update(ONE_PROCESS | indices)
    try:
        with guards.following_index() if indices else contextlib.nullcontext():
            yield
    finally:
        _update(before)


@contextlib.contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Temporarily replace a name in a library's module."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


def _update(values: dict[str, Any]) -> None:
    for shared in (PartialState._shared_state, AcceleratorState._shared_state):
        if shared:
            shared.update(values)


def refuse_sharding(settings: dict[str, Any]) -> None:
    """Raise ScriptError if the settings ask the library to distribute the model itself."""
    plugins = ("deepspeed_plugin", "deepspeed_plugins", "fsdp_plugin", "megatron_lm_plugin")
    for name in ("deepspeed", "fsdp", "parallelism_config", *plugins):
        if settings.get(name):
            fix = "remove it, and split the model with the job's fsdp, pipeline or tensor setting"
            raise ScriptError(f"paceline cannot be combined with {name}", fix)
