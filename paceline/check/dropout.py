"""Turn dropout and other noise off. Machines draw other numbers than one process, which would hide any fault."""

import functools
import gc
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

FUNCTIONS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
LAYER_WORDS = ("Dropout", "StochasticDepth")
"""Layers with such a class name keep their probability in `p`."""

NOISE = 0.75
"""The value of a constant draw. Any other pattern would depend on how the machines divide a tensor."""


class DropoutSwitch:
    """Turns dropout off, unless it `stays_on`. `was_used` says whether the program has asked for any."""

    def __init__(self, stays_on: bool) -> None:
        self._stays_on = stays_on
        self.was_used = False
        for name in FUNCTIONS:
            setattr(functional, name, self._without_effect(getattr(functional, name)))

    def _without_effect(self, plain: Callable[..., Tensor]) -> Callable[..., Tensor]:
        @functools.wraps(plain)
        def dropout(input: Tensor, p: float = 0.5, *args: Any, **kwargs: Any) -> Tensor:
            if p:
                self.was_used = True
            return plain(input, p if self._stays_on else 0.0, *args, **kwargs)

        return dropout

    def clear_probabilities(self) -> None:
        """Set the probabilities in all modules to 0, because attention and RNNs pass them to fused kernels."""
        for module in all_modules():
            is_layer = any(word in type(module).__name__ for word in LAYER_WORDS)
            for owner in (module, vars(module).get("config")):
                attributes = getattr(owner, "__dict__", {})
                for name, value in list(attributes.items()):
                    is_probability = "drop" in name or (is_layer and name == "p")
                    if is_probability and type(value) is float and 0 < value < 1:
                        attributes[name] = value if self._stays_on else 0.0
                        self.was_used = True


def make_noise_constant() -> None:
    """Let uniform and normal draws from PyTorch's global generators return a constant."""

    def replace(owner: Any, name: str, constant: Callable[..., Tensor]) -> None:
        plain = getattr(owner, name)

        @functools.wraps(plain)
        def draw(*args: Any, generator: Any = None, **kwargs: Any) -> Tensor:
            return constant(*args, **kwargs) if generator is None else plain(*args, generator=generator, **kwargs)

        setattr(owner, name, draw)

    def filled(allocate: Callable[..., Tensor], /, *args: Any, requires_grad: bool = False, **kwargs: Any) -> Tensor:
        return allocate(*args, **kwargs).fill_(NOISE).requires_grad_(requires_grad)

    def normal_(tensor: Tensor, mean: float = 0.0, std: float = 1.0) -> Tensor:
        return tensor.fill_(mean + NOISE * std)

    for name in ("rand", "randn"):
        replace(torch, name, functools.partial(filled, torch.empty))
        replace(torch, f"{name}_like", functools.partial(filled, torch.empty_like))
    replace(Tensor, "normal_", normal_)  # torch.distributions uses it.


def all_modules() -> list[nn.Module]:
    """Return the process's modules. A plain program hands its model to nobody who could be asked."""
    return [each for each in gc.get_objects() if issubclass(type(each), nn.Module)]
