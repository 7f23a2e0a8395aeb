"""The schedulers, loss scalers and averaged models of each worker's script, for checkpoints and checks."""

import contextlib
import threading
import weakref
from collections import Counter
from collections.abc import Collection
from typing import Any

from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

KINDS: tuple[type, ...] = (LRScheduler, GradScaler, AveragedModel)

_threads: weakref.WeakKeyDictionary[Any, threading.Thread] = weakref.WeakKeyDictionary()
"""The thread that owns each object, in the order of registration."""


def register(instance: Any) -> None:
    with contextlib.suppress(TypeError):  # its class is unhashable
        _threads.setdefault(instance, threading.current_thread())


def find(optimizers: Collection[Optimizer]) -> dict[str, Any]:
    """Return this thread's objects by their names in checkpoints, without the schedulers of other optimizers."""
    groups = {id(optimizer.param_groups) for optimizer in optimizers}  # wrappers share this list
    counts: Counter[str] = Counter()
    found = {}
    for instance in (reference() for reference in _threads.keyrefs()):
        if instance is None or _threads[instance] is not threading.current_thread():
            continue
        scheduled = getattr(getattr(instance, "optimizer", None), "param_groups", None)
        if not isinstance(instance, LRScheduler) or id(scheduled) in groups:
            kind = type(instance).__name__
            found[f"{kind} {counts[kind]}"] = instance
            counts[kind] += 1
    return found


def has_active_scaler() -> bool:
    """Return whether this thread's script has scaled a loss with a GradScaler of its own."""
    return any(isinstance(each, GradScaler) and getattr(each, "_scale", None) is not None for each in find(()).values())


def loss_scale() -> float:
    """Return the scale of this thread's first GradScaler, or 1 if it has none."""
    return next((each.get_scale() for each in find(()).values() if isinstance(each, GradScaler)), 1.0)


def schedulers(optimizer: Optimizer) -> list[Any]:
    return [instance for instance in find([optimizer]).values() if isinstance(instance, LRScheduler)]
