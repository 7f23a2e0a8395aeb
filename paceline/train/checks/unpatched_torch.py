"""With `patch_torch = false`, warn when a script does something that only a patch would make correct."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.model.optimizers.introspection import parameters_of
from paceline.model.tensor_bytes import on_gradient
from paceline.train.context import WorkerContext
from paceline.train.optim.deferred_clipping import Clipper
from paceline.train.resume import object_registry
from paceline.train.scheduler_pace import pace
from paceline.utils.log import notice
from paceline.utils.torch_private import version_of

CLIPPING = (
    "gradients were changed between backward() and step(). PyTorch's clipping functions clip each worker's gradient "
    "instead of the average: call worker.clip_grad_norm_() or worker.clip_grad_value_()"
)
SCHEDULE = (
    "this worker did not get exactly len(loader) batches, so a per-batch scheduler drifts from the other workers'. "
    "Step it once per epoch, or compute the learning rate from worker.version"
)
UNSAVED = "an optimizer's scheduler was not found, so checkpoints omit it unless you pass it to worker.keep()"
REPLAY = "a completed epoch is replayed, in which torch.save() would overwrite files. Loop over worker.epochs(n)"
DDP = "torch.distributed is initialized. Do not wrap the prepared model in DistributedDataParallel"


def _warn(text: str) -> None:
    notice(f"patch_torch = false, and {text}")


class UnpatchedChecks:
    """Observes one worker through hooks on its own parameters and prepared optimizers."""

    def __init__(self, context: WorkerContext, clipper: Clipper, optimizers: Sequence[Optimizer]) -> None:
        self._context = context
        self._clipper = clipper
        self._rates: dict[Optimizer, list[float]] = {}
        self._has_batch_schedule = False
        versions: dict[int, int] = {}  # parameter hooks must not reference the model, or it is never freed
        self._versions = versions
        for optimizer in optimizers:
            context.phase_cleanup.enter_context(optimizer.register_step_pre_hook(self._before_step))
            for parameter in parameters_of(optimizer):
                if isinstance(parameter, torch.nn.Parameter) and parameter.requires_grad:
                    on_gradient(parameter, lambda p: versions.update({id(p): _gradient_version(p)}))
        if context.loader is not None:
            context.loader.on_replayed_epoch = lambda: _warn(REPLAY)
        context.phase_cleanup.callback(setattr, pace, "on_uneven_epoch", pace.on_uneven_epoch)
        pace.on_uneven_epoch = lambda: _warn(SCHEDULE) if self._has_batch_schedule else None

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        job = self._context.job
        rates = [float(group["lr"]) for group in optimizer.param_groups if "initial_lr" in group]
        previous = self._rates.get(optimizer, rates)
        self._rates[optimizer] = rates
        self._has_batch_schedule |= pace.seen > 1 and rates != previous
        if rates and any(job.saves) and not object_registry.schedulers(optimizer):
            _warn(UNSAVED)
        has_own_group = torch.distributed.is_initialized() and not self._context.in_lockstep
        if has_own_group and torch.distributed.get_world_size() > job.parallel.ranks:
            _warn(DDP)
        if job.max_workers > 1 and not (self._clipper.is_local or self._clipper.was_called):
            now = {id(p): _gradient_version(p) for p in parameters_of(optimizer) if p.grad is not None}
            if now != {key: self._versions.pop(key, version) for key, version in now.items()}:
                _warn(CLIPPING)


def _gradient_version(parameter: Tensor) -> int:
    return -1 if parameter.grad is None else version_of(parameter.grad)
