"""Apply the job's `codec`, or its `preset = "auto"`, to each DDP model of the program."""

import atexit
import functools
import sys
import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from paceline.ddp.backend.gradient_hook import GradientHook, add_hook
from paceline.job import Job
from paceline.utils.log import notice
from paceline.utils.torch_private import communication_hook_name


def compress_ddp_models(job: Job, is_quiet: bool) -> None:
    """Give each DDP model the compressing hook before its first training pass, unless it has a hook of its own by then.

    This wraps two methods of the class. A forward pre-hook would be pickled with its model, and would miss a copy of
    the model, a direct call of `forward`, and a rank that has no batch under DDP's `join`.

    Args:
        is_quiet: Whether another rank of this node shows the notices.
    """
    codec = "auto" if job.autotune else job.codec
    setting = "preset = auto" if job.autotune else f"codec = {codec}"
    hooks = weakref.WeakKeyDictionary[DistributedDataParallel, GradientHook | None]()
    has_seen_model = False
    plain_forward = DistributedDataParallel.forward
    plain_join_hook = DistributedDataParallel.join_hook

    def prepare(model: DistributedDataParallel, will_train: bool) -> None:
        nonlocal has_seen_model
        has_seen_model = True
        if will_train and model not in hooks:
            hooks[model] = None
            if own := communication_hook_name(model):
                say(f"{setting} has no effect on a model with its own communication hook, {own}")
            else:
                hooks[model] = add_hook(model, codec, may_be_late=job.autotune)

    @torch.compiler.disable
    def before_forward(model: DistributedDataParallel) -> None:
        prepare(model, will_train=torch.is_grad_enabled())
        if (hook := hooks.get(model)) is not None and hook.late is not None:
            hook.late.before_forward(model.training)

    @functools.wraps(plain_forward)
    def forward(model: DistributedDataParallel, /, *inputs: Any, **keywords: Any) -> Any:
        before_forward(model)
        return plain_forward(model, *inputs, **keywords)

    @functools.wraps(plain_join_hook)
    def join_hook(model: DistributedDataParallel, /, **keywords: Any) -> Any:
        prepare(model, will_train=True)
        return plain_join_hook(model, **keywords)

    def say(line: str) -> None:
        if not is_quiet:
            notice(line)

    def at_exit() -> None:
        if not (has_seen_model or hasattr(sys, "last_value")):
            say(f"{setting} has had no effect, because it compresses only DistributedDataParallel's gradients")

    DistributedDataParallel.forward = forward  # type: ignore[method-assign, assignment]
    DistributedDataParallel.join_hook = join_hook  # type: ignore[method-assign, assignment]
    atexit.register(at_exit)
