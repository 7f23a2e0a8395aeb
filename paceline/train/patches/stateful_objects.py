"""Register schedulers, loss scalers and averaged models as they are created, and pace scheduler steps.

`__new__` is not patched, because CPython cannot restore an inherited `__new__`.
"""

import functools
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from paceline.train.resume import object_registry
from paceline.train.scheduler_pace import pace


def set_scheduler_attribute(scheduler: LRScheduler, name: str, value: Any) -> None:
    """Register a scheduler when it stores its optimizer. Many never call `LRScheduler.__init__`."""
    super(LRScheduler, scheduler).__setattr__(name, value)
    if name == "optimizer":
        object_registry.register(scheduler)


def registering(init: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(init)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        object_registry.register(self)

    return wrapper


def paced(step: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(step)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        pace.step(self, functools.partial(step, self, *args, **kwargs))

    return wrapper
