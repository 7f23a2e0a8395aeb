"""Offer the calls inside a model for division, while every machine runs its own code on the whole batch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from paceline.parallel.blocks import has_forward
from paceline.parallel.forward_wrapper import ForwardWrapper

MIN_WEIGHT_SHARE = 0.02
"""A smaller module is not worth a round trip, unless it is a block, or its input is divided already."""

Handler = Callable[[nn.Module, Callable[..., Any], Any], Any]
"""Takes a module, its `forward`, and the positional and named arguments. Returns the output."""


def count_weights(module: nn.Module) -> int:
    """Count the parameters that take part in arithmetic, which an embedding's do not."""
    layers = (each for each in module.modules() if not isinstance(each, nn.Embedding | nn.EmbeddingBag))
    return sum(each.numel() for layer in layers for each in layer._parameters.values() if each is not None)


def large_modules(model: nn.Module) -> set[nn.Module]:
    """Return the modules that have much of the model's work. A network's first convolutions have few weights."""
    least = max(1.0, MIN_WEIGHT_SHARE * count_weights(model))
    listed = {child for each in model.modules() if isinstance(each, nn.ModuleList) for child in each}
    return {
        module
        for module in model.modules()
        if (count := count_weights(module)) >= least
        or (count and module in listed and any(module.children()))
        or any(isinstance(each, nn.modules.conv._ConvNd) for each in module.modules())
    }


def is_checkpointed() -> bool:
    """Return whether an activation checkpoint will repeat the current code, which it does on the whole batch."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)
    is_in_function = not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())
    return is_in_function or (hooks is not None and getattr(hooks[0], "__module__", "") == "torch.utils.checkpoint")


@contextlib.contextmanager
def routed_to(handler: Handler, model: nn.Module) -> Iterator[None]:
    """Hand all calls of the model's modules to `handler`. Their hooks stay outside, and see the whole batch."""
    modules = [each for each in model.modules() if not isinstance(each, torch.jit.ScriptModule) and has_forward(each)]
    earlier = [vars(module).get("forward") for module in modules]
    routes = [_Route(module, handler) for module in modules]
    try:
        yield
    finally:
        for route, own in zip(routes, earlier, strict=True):
            route.handler = None  # A snapshot of the module may bring it back.
            if vars(route.module).get("forward") is route:
                del vars(route.module)["forward"]
                vars(route.module).update({} if own is None else {"forward": own})


class _Route(ForwardWrapper):
    def __init__(self, module: nn.Module, handler: Handler) -> None:
        super().__init__(module)
        self.handler: Handler | None = handler

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self.handler is None or torch.compiler.is_compiling():
            return self.__wrapped__(*args, **kwargs)
        return self.handler(self.module, self.__wrapped__, (args, kwargs))
