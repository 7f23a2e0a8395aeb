"""A copy of a model's tensors under the same names, without what the model does."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor, nn

from paceline.state.describe import persistent_buffers

WIDE = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
"""What is summed over many exchanges needs more digits than what a step computes with."""


def anchor_of(model: nn.Module, trained: Collection[str], widen: bool = True) -> nn.Module:
    """Parameters and persistent buffers of `model`, in CPU memory of their own; what is one tensor there is one here.
    With `widen`, trained half-precision parameters become float32. Parameters not named in `trained` share the
    model's memory, but not its version counters."""
    anchor, made = nn.Module(), dict[int, nn.Parameter]()
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if id(parameter) not in made and name not in trained:
            made[id(parameter)] = nn.Parameter(parameter.detach().data, requires_grad=False)
        elif id(parameter) not in made:
            wide = WIDE.get(parameter.dtype, parameter.dtype) if widen and parameter.requires_grad else parameter.dtype
            copy = _copy(parameter, wide)
            made[id(parameter)] = nn.Parameter(copy, requires_grad=parameter.requires_grad)
        place, attribute = _place(anchor, name)
        place.register_parameter(attribute, made[id(parameter)])
    for name, buffer in persistent_buffers(model):
        place, attribute = _place(anchor, name)
        place.register_buffer(attribute, _copy(buffer, buffer.dtype))
    return anchor


def _copy(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    return tensor.detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format)


def _place(root: nn.Module, name: str) -> tuple[nn.Module, str]:
    """The module that has a tensor of this name, made where it is not there yet, and the tensor's own name in it."""
    *path, attribute = name.split(".")
    for part in path:
        if part not in root._modules:
            root.add_module(part, nn.Module())
        root = root.get_submodule(part)
    return root, attribute
