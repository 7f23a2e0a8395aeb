"""Splitting replaces parameter objects. Keep the optimizers and the script's older references valid."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from paceline.errors import OptimizerError
from paceline.model.optimizers.introspection import nested
from paceline.model.tensor_bytes import on_gradient
from paceline.parallel.shards import ParameterShard


class ReplacedParameter(nn.Parameter):
    """A parameter from before the split. It has no memory, and forwards every operation to its `successor`."""

    successor: nn.Parameter

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(cls, lambda old: old.successor, (args, kwargs or {}))
        return func(*args, **kwargs)


@dataclass(eq=False)
class Slot:
    """The places in a model that hold one parameter, which will be trained in `dtype`. A tied one has several."""

    original: nn.Parameter
    dtype: torch.dtype
    names: list[str] = field(default_factory=list)
    owners: list[tuple[nn.Module, str]] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.names[0]

    @property
    def parameter(self) -> nn.Parameter:
        """The object that the model holds now."""
        module, key = self.owners[0]
        found = module._parameters[key]
        assert found is not None
        return found

    @parameter.setter
    def parameter(self, new: nn.Parameter) -> None:
        for module, key in self.owners:
            module._parameters[key] = new

    def materialize(self, device: torch.device, is_sharded: bool = False) -> None:
        """Cast and move the parameter, and detach it from a mapped file unless FSDP is about to copy its shard."""
        parameter = self.parameter
        if isinstance(parameter, DTensor):
            if parameter.dtype != self.dtype:
                self.parameter = nn.Parameter(parameter.detach().to(self.dtype), parameter.requires_grad)
        elif is_sharded:
            parameter.data = parameter.detach().to(device, self.dtype).contiguous()
        else:
            is_mapped = not parameter.untyped_storage().resizable()
            parameter.data = parameter.detach().to(device, self.dtype, copy=is_mapped)

    def redirect(self) -> None:
        """If the parameter was replaced, free the original and make it an alias. Call this after the last change."""
        old, new = self.original, self.parameter
        if old is new or type(old) is ReplacedParameter:
            return
        for key, value in vars(old).items():
            vars(new).setdefault(key, value)
        for hook in (old._backward_hooks or {}).values():
            new.requires_grad_().register_hook(hook)
            new.requires_grad_(old.requires_grad)
        for hook in (old._post_accumulate_grad_hooks or {}).values():
            on_gradient(new, hook)
        old.data = old.new_empty(0)
        vars(old)["successor"], old.__class__ = new, ReplacedParameter


def find_slots(model: nn.Module, dtypes: Mapping[str, torch.dtype]) -> list[Slot]:
    """Return one slot per parameter, in the order of `model.parameters()`. `dtypes` has those that will change."""
    slots: dict[nn.Parameter, Slot] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        slot = slots.setdefault(parameter, Slot(parameter, dtypes.get(name, parameter.dtype)))
        path, _, key = name.rpartition(".")
        slot.names.append(name)
        slot.owners.append((model.get_submodule(path), key))
    return list(slots.values())


def rebind(optimizer: Optimizer, shards: Mapping[int, ParameterShard]) -> None:
    """Point an optimizer at the shards, which are keyed by the ids of the original parameters, and split its state.

    Raises OptimizerError for existing state that does not have one value per element.
    """
    optimizers = nested(optimizer)
    for each in optimizers:
        for group in each.param_groups:
            group["params"][:] = [shards[id(old)].parameter if id(old) in shards else old for old in group["params"]]
    states = [each.state for each in optimizers if hasattr(each, "state")]
    for state in {id(state): state for state in states}.values():  # a wrapper may share its inner optimizer's
        for old in [key for key in state if id(key) in shards]:
            shard, values = shards[id(old)], state.pop(old)
            if shard.is_held:
                state[shard.parameter] = {key: _split_state(shard, key, value) for key, value in values.items()}


def split_like(shard: ParameterShard, whole: Tensor) -> Tensor:
    """Return a copy of this rank's part of `whole`, with the type and device of the parameter."""
    assert shard.region is not None
    dtype = torch.promote_types(whole.dtype, shard.dtype) if whole.is_floating_point() else whole.dtype
    return shard.wrap(shard.region.take(whole.detach()).to(shard.mesh.device, dtype, copy=True).contiguous())


def _split_state(shard: ParameterShard, key: str, value: Any) -> Any:
    if not isinstance(value, Tensor) or (value.ndim == 0 and (shard.shape or key in ("step", "mu_product"))):
        return value
    if value.shape == shard.shape:
        return split_like(shard, value)
    if shard.is_split:
        raise OptimizerError(
            f"optimizer state {key!r} of shape {tuple(value.shape)} cannot be split like {shard.name} {shard.shape}",
            "use an element-wise optimizer such as AdamW, or split the model with parallel.pipeline only",
        )
    return value.to(shard.mesh.device)
