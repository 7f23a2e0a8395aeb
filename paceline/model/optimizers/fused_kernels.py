"""Decide when fused optimizer kernels are safe, and give them tensors in the memory layout that they assume.

A fused kernel walks the raw memory of a parameter, its gradient and its optimizer state in lockstep. The CPU kernels do
not check strides, so a contiguous gradient for a `channels_last` parameter would update the wrong elements. Tensors
that come from the network or from a checkpoint are always contiguous.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Adam, AdamW, Optimizer

from paceline.model.serialization.optimizer_state import SCALAR_KEYS


def fuses_wrongly(cls: type[Optimizer], parameters: Iterable[Tensor]) -> bool:
    """Return True if PyTorch's fused CPU kernel for `cls` would silently update these parameters wrongly.

    All kernels ignore gaps between elements. In PyTorch 2.13 the SGD kernel also skips most half-precision elements.
    """
    broken = (torch.float16, torch.bfloat16) if issubclass(cls, SGD) else ()
    return issubclass(cls, SGD | Adagrad | Adam) and any(
        parameter.is_cpu and (parameter.dtype in broken or not _is_dense(parameter)) for parameter in parameters
    )


@contextlib.contextmanager
def safe_kernels(optimizer: Optimizer) -> Iterator[None]:
    """Set `optimizer` up for one step: align its gradients, and turn fused kernels on or off for each param group."""
    changed = []
    try:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                gradient = parameter.grad
                if gradient is None:
                    continue
                if gradient.layout is parameter.layout is torch.strided and gradient.stride() == parameter.stride():
                    continue  # Nearly all gradients end here, which saves a call for each in every step.
                if _is_misaligned(gradient, parameter):
                    parameter.grad = _aligned(gradient, parameter)
            if group.get("fused") or _gains_from_fusing(optimizer, group):
                changed.append((group, group["fused"]))
                group["fused"] = not fuses_wrongly(type(optimizer), group["params"])
                _align_group_state(optimizer, group)
        yield
    finally:
        for group, fused in changed:
            group["fused"] = fused


def align_state(optimizer: Optimizer) -> None:
    """Give restored or transferred optimizer state the strides and devices that the optimizer would have chosen."""
    for group in optimizer.param_groups:
        _align_group_state(optimizer, group)


def _align_group_state(optimizer: Optimizer, group: Mapping[str, Any]) -> None:
    counts_on_device = group.get("fused") or group.get("capturable")
    for parameter in group["params"]:
        state = optimizer.state.get(parameter, {})
        strides = parameter.stride() if parameter.layout is torch.strided else None
        for key, value in state.items():
            if not isinstance(value, Tensor):
                continue
            if key in SCALAR_KEYS and counts_on_device and not parameter.is_cpu:
                state[key] = value.to(parameter.device)
            elif value.layout is torch.strided and value.stride() in (strides, ()):
                continue  # This runs in every step, and nearly all state is aligned or a scalar.
            elif _is_misaligned(value, parameter):
                state[key] = _aligned(value, parameter)


def _gains_from_fusing(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    """Fused Adam is several times faster on a CPU and differs only in rounding, so it is the default."""
    return (
        type(optimizer) in (Adam, AdamW)
        and group["fused"] is None
        and group["foreach"] is None
        and not group["differentiable"]
        and isinstance(group["lr"], float)
        and all(p.is_cpu and p.dtype in (torch.float32, torch.float64) for p in group["params"])
    )


def _is_misaligned(tensor: Tensor, parameter: Tensor) -> bool:
    return (
        tensor.layout is parameter.layout is torch.strided
        and tensor.stride() != parameter.stride()
        and tensor.shape == parameter.shape
        and _is_dense(parameter)
    )


def _aligned(tensor: Tensor, parameter: Tensor) -> Tensor:
    return tensor.new_empty_strided(parameter.shape, parameter.stride()).copy_(tensor.detach())


def _is_dense(tensor: Tensor) -> bool:
    """Return True if the elements fill one block of memory, in any order."""
    if tensor.is_contiguous():
        return True
    return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True)).is_contiguous()
