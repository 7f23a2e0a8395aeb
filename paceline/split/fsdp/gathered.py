"""Guards for the gathered copy that stands in for a sharded parameter during a call of the model."""

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.dirty_tracking import Alias, aliases
from paceline.split.leaves import add_hook
from paceline.split.shards import to_local
from paceline.utils.torch_private import backward_hooks, version_of


class _DirectUseGuard:
    __torch_unserializable__ = True

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self, _: Tensor) -> None:
        raise ModelError(
            f"the loss uses parameter {self._name} outside its module's forward(), where FSDP has only a shard of it",
            "compute that term inside the module; for an L2 penalty, use the optimizer's weight_decay",
        )


def forbid_direct_use(name: str, sharded: nn.Parameter) -> None:
    """Raise ModelError in a backward pass that reaches the shard instead of the gathered copy."""
    add_hook(sharded, Tensor.register_hook, _DirectUseGuard(name))


def run_hooks(sharded: nn.Parameter, gradient: Tensor) -> Tensor:
    """Apply the script's gradient hooks, such as pruning masks, to the whole gradient."""
    for hook in (backward_hooks(sharded) or {}).values():
        if not isinstance(hook, _DirectUseGuard) and (changed := hook(gradient)) is not None:
            gradient = changed
    return gradient


def inherit_hooks(gathered: Tensor, sharded: nn.Parameter) -> None:
    """Call `run_hooks` on each gradient of the gathered copy."""
    add_hook(gathered, Tensor.register_hook, lambda gradient: run_hooks(sharded, gradient))


class WriteGuard:
    """Notices writes to the gathered copy of a parameter, also through `.data`. The shards would not see them."""

    def __init__(self, name: str, gathered: Tensor) -> None:
        self._name = name
        self._gathered = gathered
        self._alias = aliases[id(gathered)] = Alias(gathered)
        self.start()

    def start(self) -> None:
        self._before = self._stamp()

    def check(self) -> None:
        """Raise ModelError if there has been a write since `start`."""
        if self._stamp() != self._before:
            raise ModelError(
                f"the forward pass changes parameter {self._name} in place, and FSDP would lose the change",
                "make it a buffer, or change it after optimizer.step(); an embedding's max_norm does this too",
            )

    def _stamp(self) -> tuple[int, ...]:
        return version_of(self._gathered), version_of(self._alias.values), self._alias.writes


def dense_gradient(parameter: Tensor) -> Tensor:
    """Make `.grad` a dense tensor, of zeros if it is None, and return its local elements."""
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    elif parameter.grad.is_sparse:
        parameter.grad = parameter.grad.to_dense()
    return to_local(parameter.grad)
