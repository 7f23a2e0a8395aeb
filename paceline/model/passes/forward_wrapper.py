"""Replace one module's `forward` without changing its class, its signature or the names of its parameters."""

import copy
import functools
from collections.abc import Callable
from typing import Any

from torch import nn


class ForwardWrapper:
    """Installs itself as `module.forward`. A subclass implements `__call__`, which calls `__wrapped__`.

    A deep copy of the module, such as an averaged model, is wrapped too. A pickle is not, so it loads without paceline.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.__wrapped__: Callable[..., Any] = module.forward
        self.__name__ = "forward"
        vars(module)["forward"] = self

    def remove(self) -> None:
        """Undo this wrapper, which must be the outermost one."""
        vars(self.module)["forward"] = self.__wrapped__

    def __deepcopy__(self, memo: dict[int, Any]) -> ForwardWrapper:
        copied = memo[id(self)] = object.__new__(type(self))
        vars(copied).update(copy.deepcopy(vars(self), memo))
        return copied

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (self.__wrapped__,)


def inherit_forward(module: nn.Module) -> None:
    """Keep the `forward` of a module's former class, after the module has been given a generated subclass.

    Transformers gives every subclass of a layer a new `forward`, and checkpoints only in that one. A wrapper from
    before the change calls the former one, so the layer would silently keep all of its activations.
    """
    if "forward" in vars(type(module)):
        del type(module).forward


def remove_wrappers(model: nn.Module) -> None:
    """Undo the wrappers of an earlier run in this process, such as those of `precision` and `recompute`."""
    for module in model.modules():
        while isinstance(wrapper := vars(module).get("forward"), ForwardWrapper):
            wrapper.remove()
