"""Splitting replaces parameter objects. Track their places in the model, and split their optimizer state."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from paceline.errors import OptimizerError
from paceline.model.describe import is_standard
from paceline.model.optimizers.introspection import states
from paceline.split.shards import ParameterShard
from paceline.utils.torch_private import make_subclass, own_parameters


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
        found = dict.__getitem__(own_parameters(module), key)  # not the script's stand-in
        assert found is not None
        return found

    @parameter.setter
    def parameter(self, new: nn.Parameter) -> None:
        for module, key in self.owners:
            own_parameters(module)[key] = new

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

    def replace_original(self) -> None:
        """Move the values to a new parameter, so that the script's object is free to stand in for the whole tensor."""
        original = self.original
        self.parameter = make_subclass(type(original), original.detach(), original.requires_grad)
        vars(self.parameter).update(vars(original))
        original.data = original.new_empty(0)


def find_slots(model: nn.Module, dtypes: Mapping[str, torch.dtype]) -> list[Slot]:
    """Return one slot per parameter, in the order of `model.parameters()`. `dtypes` has those that will change."""
    slots: dict[nn.Parameter, Slot] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        slot = slots.setdefault(parameter, Slot(parameter, dtypes.get(name, parameter.dtype)))
        path, _, key = name.rpartition(".")
        slot.names.append(name)
        slot.owners.append((model.get_submodule(path), key))
    return list(slots.values())


def split_state(optimizer: Optimizer, shards: Mapping[int, ParameterShard]) -> None:
    """Keep only this rank's part of an optimizer's state. The shards are keyed by the ids of the parameters.

    A custom optimizer keeps the state of other stages too, because it may have to step the whole model on every rank.

    Raises OptimizerError for existing state that does not have one value per element.
    """
    for state in states(optimizer):
        for old in [key for key in state if id(key) in shards]:
            shard = shards[id(old)]
            values = state.pop(old)
            if not (is_standard(optimizer) or shard.is_split):
                is_dict = isinstance(values, dict)
                state[old] = {key: _moved(shard, value) for key, value in values.items()} if is_dict else values
            elif shard.is_held:
                state[old] = {key: _split_state(shard, key, value) for key, value in values.items()}


def split_like(shard: ParameterShard, whole: Tensor) -> Tensor:
    """Return a copy of this rank's part of `whole`, with the type and device of the parameter."""
    assert shard.region is not None
    dtype = torch.promote_types(whole.dtype, shard.dtype) if whole.is_floating_point() else whole.dtype
    return shard.wrap(shard.region.take(whole.detach()).to(shard.mesh.device, dtype, copy=True).contiguous())


def _moved(shard: ParameterShard, value: Any) -> Any:
    """Move state to this rank's device. Plain state in the parameter's shape also follows it to a wider dtype."""
    if not isinstance(value, Tensor) or (value.ndim == 0 and shard.shape) or getattr(value, "is_paged", False):
        return value
    is_widened = type(value) is Tensor and value.is_floating_point() and value.shape == shard.shape
    return value.to(shard.mesh.device, torch.promote_types(value.dtype, shard.dtype) if is_widened else value.dtype)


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
