"""Copy the script's optimizers onto other tensors: a rank's shards, or the leader's mirror of the whole model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from torch import nn
from torch.optim import Optimizer


def copy_optimizer(optimizer: Optimizer, replacements: Mapping[int, nn.Parameter]) -> Optimizer:
    """Return an optimizer with the same settings and no state. `replacements` is keyed by the old parameters' ids."""
    copy = object.__new__(type(optimizer))
    vars(copy).update(vars(optimizer), state=defaultdict(dict))
    vars(copy).pop("step", None)  # A scheduler's wrapper is bound to the original.
    copy.param_groups = [
        group | {"params": [replacements[id(parameter)] for parameter in group["params"]]}
        for group in optimizer.param_groups
    ]
    return copy


def copy_hyperparameters(optimizers: Sequence[Optimizer], copies: Sequence[Optimizer]) -> None:
    """Give the copies the current settings of each param group."""
    for optimizer, copy in zip(optimizers, copies, strict=True):
        for group, other in zip(optimizer.param_groups, copy.param_groups, strict=True):
            other.update(group, params=other["params"])
