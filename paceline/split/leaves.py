"""Hook the leaves of autograd's graph, and give a leaf without memory the values of another tensor."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from paceline.utils.torch_private import DisableTorchFunctionSubclass, post_accumulate_grad_hooks


def add_hook(tensor: Tensor, register: Callable[..., RemovableHandle], hook: Callable[..., Any]) -> Any:
    """Register a hook even on a frozen parameter, which the script may thaw. Integers never have a gradient."""
    with DisableTorchFunctionSubclass():
        if not (tensor.is_floating_point() or tensor.is_complex()):
            return None
        requires_grad = tensor.requires_grad
        tensor.requires_grad_()
        handle = register(tensor, hook)
        tensor.requires_grad_(requires_grad)
        return handle


def accumulation_hooks(tensor: Tensor) -> list[Callable[[Tensor], Any]]:
    """Return the hooks that autograd calls when it has added to a leaf's `.grad`."""
    return list((post_accumulate_grad_hooks(tensor) or {}).values())


class WithValues(torch.autograd.Function):
    """Returns what `make` creates, and sends its gradient to a `leaf` that has the shape, but not the values."""

    @staticmethod
    def forward(ctx: Any, leaf: Tensor, make: Callable[[], Tensor]) -> Tensor:
        return make()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0], None
