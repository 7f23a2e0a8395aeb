"""Declare every patch of PyTorch, apply them for a process's first worker, and undo them when its last one leaves."""

import functools
import pkgutil
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from types import ModuleType
from typing import Any

from paceline.model import dirty_tracking
from paceline.model.passes.trials import is_auditing
from paceline.train.exchange.gradient_changes import forget_watched
from paceline.train.patches import (
    backward_passes,
    clipping,
    custom_kernels,
    guards,
    loss_scaling,
    stateful_objects,
    tensor_access,
    torch_save,
)
from paceline.utils.libraries import TORCH
from paceline.utils.torch_private import check_torch

Patch = Callable[[Any, str], AbstractContextManager[object]]
"""Takes a module or class and the name of an attribute. The patch is active within the returned context."""

IMPORTED_FUNCTIONS = (
    clipping.clip_grad_norm_,
    clipping.clip_grads_with_norm_,
    clipping.clip_grad_value_,
    clipping.get_total_norm,
    torch_save.save,
)


def _wrap(decorator: Callable[[Any], Any]) -> Patch:
    @contextmanager
    def patch(owner: Any, name: str) -> Iterator[None]:
        original = vars(owner).get(name)
        replacement = decorator(getattr(owner, name))
        setattr(owner, name, replacement)
        yield
        if vars(owner).get(name) is not replacement:
            return  # the script has patched it too
        if original is None:  # it was inherited
            delattr(owner, name)
        else:
            setattr(owner, name, original)

    return patch


def _replace(replacement: Any) -> Patch:
    return _wrap(lambda _: replacement)


def _hook(hook: Callable[..., None]) -> Patch:
    return lambda owner, name: getattr(owner, name)(hook)


def _on_demand(*_: object) -> AbstractContextManager[None]:
    """`forward_hooks.observe` and the search for frozen modules add these hooks for a few steps only."""
    return nullcontext()


def _patched_backward(plain: Callable[..., None]) -> Callable[..., None]:
    scaled = loss_scaling.scaled_backward(backward_passes.surrounded(guards.offering_to_stand_ins(plain)))
    patched = backward_passes.observed(guards.rejecting_shards(scaled))

    @functools.wraps(plain)
    def backward(*args: Any, **kwargs: Any) -> None:
        return (plain if is_auditing() else patched)(*args, **kwargs)

    return backward


PATCHES: dict[str, Patch] = {
    "torch.save": _replace(torch_save.save),
    "torch.nn.utils.clip_grad_norm_": _replace(clipping.clip_grad_norm_),
    "torch.nn.utils.clip_grad_value_": _replace(clipping.clip_grad_value_),
    "torch.nn.utils.clip_grads_with_norm_": _replace(clipping.clip_grads_with_norm_),
    "torch.nn.utils.get_total_norm": _replace(clipping.get_total_norm),
    "torch.nn.utils.clip_grad.clip_grad_norm_": _replace(clipping.clip_grad_norm_),
    "torch.nn.utils.clip_grad.clip_grad_value_": _replace(clipping.clip_grad_value_),
    "torch.Tensor.data": _replace(tensor_access.data),
    "torch.Tensor.numpy": _wrap(tensor_access.exposing),
    "torch.optim.lr_scheduler.LRScheduler.step": _wrap(stateful_objects.paced),
    "torch.optim.lr_scheduler.SequentialLR.step": _wrap(stateful_objects.paced),
    "torch.optim.lr_scheduler.ChainedScheduler.step": _wrap(stateful_objects.paced),
    "torch.optim.lr_scheduler.CosineAnnealingWarmRestarts.step": _wrap(stateful_objects.paced),
    "torch.optim.lr_scheduler.LRScheduler.__setattr__": _replace(stateful_objects.set_scheduler_attribute),
    "torch.optim.swa_utils.AveragedModel.__init__": _wrap(stateful_objects.registering),
    "torch.amp.GradScaler.__init__": _wrap(stateful_objects.registering),
    "torch.amp.GradScaler._unscale_grads_": _wrap(loss_scaling.unscaling_shards),
    "torch.autograd.Function.apply": custom_kernels.passing_real_tensors,
    "torch._dynamo.convert_frame.CatchErrorsWrapper.__call__": _wrap(custom_kernels.skipping_untraceable),
    "torch.autograd.backward": _wrap(_patched_backward),
    "torch.nn.parallel.DistributedDataParallel.forward": _wrap(guards.rejecting_prepared),
    "torch.optim.optimizer.register_optimizer_step_pre_hook": _hook(guards.check_step),
    "torch.nn.modules.module.register_module_forward_pre_hook": _on_demand,
    "torch.nn.modules.module.register_module_forward_hook": _on_demand,
}

_lock = threading.RLock()
_undo = ExitStack()
_workers: Counter[bool] = Counter()
"""The number of workers in this process, by their `patch_torch` setting. Workers can be threads."""


@contextmanager
def applied(enabled: bool = True) -> Iterator[None]:
    """Keep PyTorch patched, if `enabled`, during one worker's life. Raises VersionError if a target is missing."""
    check_torch()
    for path in PATCHES if enabled else ():
        owner, _, name = path.rpartition(".")
        TORCH.require({owner: name})
    try:
        _count(enabled, +1)
        yield
    finally:
        _count(enabled, -1)


def _count(enabled: bool, change: int) -> None:
    with _lock:
        was_patched = _workers[True] > 0
        _workers[enabled] += change
        # A worker without patches must not rely on those of another run, which may end at any time.
        dirty_tracking.is_access_reported = _workers[True] > 0 and not _workers[False]
        if not _workers[True]:
            _undo.close()
        elif not was_patched:
            for path, patch in PATCHES.items():
                owner, _, name = path.rpartition(".")
                _undo.enter_context(patch(pkgutil.resolve_name(owner), name))
            _undo.enter_context(_rebinding_imported_names())
            _undo.callback(forget_watched)
            _undo.callback(dirty_tracking.aliases.clear)  # unreported assignments would make them stale


@contextmanager
def _rebinding_imported_names() -> Iterator[None]:
    """Point module-level names, as made by `from torch.nn.utils import clip_grad_norm_`, at the patches.

    Afterwards, restore them, also in modules that were imported meanwhile.
    """
    loaded_torch = {name for name in list(sys.modules) if name.partition(".")[0] == "torch"}
    _rebind({id(function.__wrapped__): function for function in IMPORTED_FUNCTIONS}, loaded_torch)
    yield
    _rebind({id(function): function.__wrapped__ for function in IMPORTED_FUNCTIONS}, loaded_torch)


def _rebind(by_id: dict[int, object], skipped: set[str]) -> None:
    for name, module in sys.modules.copy().items():
        if name not in skipped and not name.startswith("paceline.") and issubclass(type(module), ModuleType):
            names = object.__getattribute__(module, "__dict__")  # vars() would load a lazy module
            if not by_id.keys().isdisjoint(map(id, list(names.values()))):
                names.update({key: by_id[id(value)] for key, value in names.copy().items() if id(value) in by_id})
