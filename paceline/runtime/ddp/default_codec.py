"""Apply the job's `codec` to each DDP model of the program, through PyTorch's hooks for modules."""

from __future__ import annotations

import atexit
import sys
import weakref
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from paceline.distributed.gradient_hook import compress_gradients
from paceline.log import notice
from paceline.torch_private import communication_hook_name


def compress_ddp_models(codec: str, is_quiet: bool) -> None:
    """Give each DDP model the compressing hook before its first training pass, unless it has a hook of its own by then.

    Args:
        is_quiet: Whether another rank of this node shows the notices.
    """
    waiting = weakref.WeakKeyDictionary[nn.Module, RemovableHandle]()
    wrapped: list[str] = []

    def on_submodule(parent: nn.Module, name: str, child: nn.Module | None) -> None:
        if isinstance(parent, DistributedDataParallel) and parent not in waiting and name == "module":
            waiting[parent] = parent.register_forward_pre_hook(torch.compiler.disable(before_forward))
            wrapped.append(type(child).__name__)

    def before_forward(model: Any, _inputs: Any) -> None:
        if not torch.is_grad_enabled() or model not in waiting:
            return
        waiting.pop(model).remove()
        if own := communication_hook_name(model):
            if not is_quiet:
                notice(f"codec = {codec} has no effect on a model with its own communication hook, {own}")
        else:
            compress_gradients(model, codec)

    def at_exit() -> None:
        if not (wrapped or is_quiet or hasattr(sys, "last_value")):
            notice(f"codec = {codec} has had no effect, because it compresses only DistributedDataParallel's gradients")

    register_module_module_registration_hook(on_submodule)
    atexit.register(at_exit)
