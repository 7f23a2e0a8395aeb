"""Keep Transformers and TRL on the worker's device. Without DDP, they assume that all GPUs of the host are theirs."""

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import Any

import torch
from accelerate import DistributedType

from paceline.integrations.pretrained import load_large_models_on_host
from paceline.launching.program.channel import Channel
from paceline.train.base_worker import BaseWorker
from paceline.train.lockstep import select_device

TRL_LOADER = "create_model_from_path"


def keep_arguments_on_device(local_rank: int) -> None:
    """Undo the choice of GPU 0 that each new `TrainingArguments` makes, before the script loads a model there."""
    if not local_rank or torch.accelerator.current_accelerator() is None:
        return
    from transformers import TrainingArguments

    cached = vars(TrainingArguments)["_setup_devices"]
    original = getattr(cached.func, "__wrapped__", cached.func)

    @functools.wraps(original)
    def setup_devices(args: Any) -> torch.device:
        device: torch.device = original(args)
        state = args.distributed_state
        if device.type != "cpu" and device.index is not None and state.distributed_type == DistributedType.NO:
            state.device = device = select_device(local_rank)
            state.local_process_index = device.index  # Scripts build the `device_map` of quantized models from it.
        return device

    cached.func = setup_devices


def watch_device_maps(_local_rank: int) -> None:
    """Keep a `device_map` from filling the worker's device with a model that is going to be split."""
    # `paceline run` applies this patch only when the program imports that slow module.
    if torch.accelerator.current_accelerator() is not None and Channel.of_this_process() is None:
        from transformers import modeling_utils

        load_large_models_on_host(modeling_utils)


@contextlib.contextmanager
def loading_on_one_device(trainer_class: type, worker: BaseWorker) -> Iterator[None]:
    """Let TRL load the models that it is given by name as it does under DDP, unless the script sets a `device_map`.

    Its default spreads each over all GPUs, which stays right only for a run of one process.
    """
    is_alone = worker.job.max_workers * worker.job.parallel.ranks == 1
    names = {each.__module__ for each in trainer_class.__mro__ if each.__module__.startswith("trl.")}
    with contextlib.ExitStack() as stack:
        for module in (sys.modules[name] for name in names if not is_alone):
            if (load := getattr(module, TRL_LOADER, None)) is not None:
                stack.callback(setattr, module, TRL_LOADER, load)
                setattr(module, TRL_LOADER, functools.partial(load, device_map=None))
        yield
