"""Offer the calls inside a model for division, while every machine runs its own code on the whole batch."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import nn

from paceline.model.passes.blocks import all_modules, has_forward
from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.utils.torch_private import ConvolutionBase, own_parameters

MIN_WEIGHT_SHARE = 0.02
"""A smaller module is not worth a round trip, unless it is a block, or its input is divided already."""

Handler = Callable[[nn.Module, Callable[..., Any], Any], Any]
"""Takes a module, its `forward`, and the positional and named arguments. Returns the output."""


def count_weights(module: nn.Module) -> int:
    """Count the parameters that take part in arithmetic, which an embedding's do not."""
    return sum(map(_count_own_weights, all_modules(module)))


def _count_own_weights(module: nn.Module) -> int:
    if isinstance(module, nn.Embedding | nn.EmbeddingBag):
        return 0
    return sum(each.numel() for each in own_parameters(module).values() if each is not None)


def large_modules(model: nn.Module) -> set[nn.Module]:
    """Return the modules that have much of the model's work. A network's first convolutions have few weights."""
    weights = {each: _count_own_weights(each) for each in all_modules(model)}
    least = max(1.0, MIN_WEIGHT_SHARE * sum(weights.values()))
    listed = {child for each in weights if isinstance(each, nn.ModuleList) for child in each}
    convolutions = {each for each in weights if isinstance(each, ConvolutionBase)}
    large = set()
    for module in weights:
        inside = all_modules(module)
        count = sum(map(weights.__getitem__, inside))
        is_block = count > 0 and module in listed and any(module.children())
        if count >= least or is_block or not convolutions.isdisjoint(inside):
            large.add(module)
    return large


class Router:
    """Intercepts the calls of a model's modules. It reuses its wrappers, so that their snapshots stay current."""

    def __init__(self) -> None:
        self._routes: dict[nn.Module, _Route] = {}

    @contextlib.contextmanager
    def routed_to(self, handler: Handler, modules: Iterable[nn.Module]) -> Iterator[None]:
        """Hand all calls of the modules to `handler`. Their hooks stay outside, and see the whole batch."""
        called = [each for each in modules if not isinstance(each, torch.jit.ScriptModule) and has_forward(each)]
        earlier = [vars(module).get("forward") for module in called]
        routes = [self._install(module, handler) for module in called]
        try:
            yield
        finally:
            for route, own in zip(routes, earlier, strict=True):
                route.handler = None  # A snapshot of the module may bring it back.
                attributes = vars(route.module)
                if attributes.get("forward") is not route:
                    continue
                if own is None:
                    del attributes["forward"]
                else:
                    attributes["forward"] = own

    def _install(self, module: nn.Module, handler: Handler) -> _Route:
        route = self._routes.get(module)
        if route is None or route.__wrapped__ != module.forward:
            route = self._routes[module] = _Route(module)
        route.handler = handler
        vars(module)["forward"] = route
        return route


class _Route(ForwardWrapper):
    handler: Handler | None = None

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if self.handler is None or torch.compiler.is_compiling():
            return self.__wrapped__(*args, **kwargs)
        return self.handler(self.module, self.__wrapped__, (args, kwargs))
