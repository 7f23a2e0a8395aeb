"""Turn dropout off. Machines draw other masks than one process, and that noise would hide any fault."""

from __future__ import annotations

import functools
import gc
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn
from torch.nn import functional

FUNCTIONS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
LAYER_WORDS = ("Dropout", "StochasticDepth")
"""Layers with such a class name keep their probability in `p`."""


class DropoutSwitch:
    """Patches the functions of dropout. `was_used` says whether the program has asked for any."""

    def __init__(self) -> None:
        self.was_used = False
        for name in FUNCTIONS:
            setattr(functional, name, self._without_effect(getattr(functional, name)))

    def _without_effect(self, plain: Callable[..., Tensor]) -> Callable[..., Tensor]:
        @functools.wraps(plain)
        def dropout(input: Tensor, p: float = 0.5, *args: Any, **kwargs: Any) -> Tensor:
            if p:
                self.was_used = True
            return plain(input, 0.0, *args, **kwargs)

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
                        attributes[name] = 0.0
                        self.was_used = True


def all_modules() -> list[nn.Module]:
    """Return the process's modules. A plain program hands its model to nobody who could be asked."""
    return [each for each in gc.get_objects() if issubclass(type(each), nn.Module)]
