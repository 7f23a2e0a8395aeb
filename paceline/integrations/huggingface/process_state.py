"""Configure accelerate as a single process that knows its rank, so that it starts no DDP and only worker 0 saves."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from accelerate import DistributedType
from accelerate.state import AcceleratorState, PartialState
from torch import nn

from paceline.errors import ScriptError
from paceline.integrations.lockstep import Lockstep

LAUNCHER_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")


@contextlib.contextmanager
def launcher_hidden() -> Iterator[None]:
    """Temporarily remove the environment variables from which accelerate would start a process group."""
    hidden = {name: os.environ.pop(name) for name in LAUNCHER_VARIABLES if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def configure_process(lockstep: Lockstep, cpu: bool) -> Any:
    """Return accelerate's process state, set to this worker's rank and device. Call it within `launcher_hidden`."""
    state = PartialState(cpu=cpu)
    if state.distributed_type != DistributedType.NO or torch.distributed.is_initialized():
        # Under torchrun, TrainingArguments opens a process group as soon as it is constructed.
        state.destroy_process_group()
        AcceleratorState._reset_state(reset_partial_state=True)
        state = PartialState(cpu=cpu)
    state.process_index, state.local_process_index = lockstep.rank, lockstep.local_rank
    if state.device.type != "cpu":
        state.device = lockstep.worker.device
    return state


def prepare_optimizers(lockstep: Lockstep, models: Sequence[nn.Module], wrappers: Sequence[Any]) -> None:
    """Start training together, and put the prepared optimizers into accelerate's `wrappers`."""
    prepared = lockstep.prepare(models, [wrapper.optimizer for wrapper in wrappers])
    for wrapper, optimizer in zip(wrappers, prepared, strict=True):
        # The script and its schedulers already hold the wrapper, which caches methods of the optimizer inside it.
        wrapper.__init__(optimizer, device_placement=False, scaler=wrapper.scaler)


def refuse_sharding(settings: dict[str, Any]) -> None:
    """Raise ScriptError if the settings ask the library to distribute the model itself."""
    plugins = ("deepspeed_plugin", "deepspeed_plugins", "fsdp_plugin", "megatron_lm_plugin")
    for name in ("deepspeed", "fsdp", "parallelism_config", *plugins):
        if settings.get(name):
            raise ScriptError(
                f"paceline cannot be combined with {name}", "remove it: each worker holds the whole model"
            )
