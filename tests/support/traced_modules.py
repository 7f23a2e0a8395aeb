"""Describe a module that already exists, as `paceline describe` does for one that a script builds."""

import copy
from typing import Any

import torch
from torch import Tensor, nn

from paceline.plan.measure.model_step import Workload
from paceline.plan.models.description import Description
from paceline.plan.models.from_module import _trace, _tracing
from paceline.utils.torch_private import FakeTensorMode, tree_map


def from_module(module: nn.Module, *inputs: Any, name: str | None = None) -> Description:
    """Trace `module(*inputs)` on a copy, listing layers in execution order. The batch size is the most common first
    dimension of the inputs. Raises JobError if tracing fails, as with data-dependent control flow."""
    name = name or type(module).__name__
    fake_mode = FakeTensorMode(allow_non_fake_inputs=True)
    with _tracing(name):
        with fake_mode:
            memo = _memo(module)
        copied = copy.deepcopy(module, memo)  # outside fake mode, because other attributes are real
        with fake_mode:
            return _trace(Workload(name, copied, tree_map(_empty, inputs)))


def _empty(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    return torch.empty_like(value, device="cpu", requires_grad=value.requires_grad)


def _memo(module: nn.Module) -> dict[int, Any]:
    """Build a deepcopy memo that replaces parameters and buffers with fake tensors."""
    memo: dict[int, Any] = {}
    for tensor in (*module.parameters(), *module.buffers()):
        made = _empty(tensor)
        memo[id(tensor)] = nn.Parameter(made, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else made
    return memo
