"""Differentiable collectives over the tensor ranks. They form two pairs, each the backward pass of its partner."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh

_Operation = Callable[[Tensor, DeviceMesh], Tensor]


def sum_gradient(value: Tensor, mesh: DeviceMesh) -> Tensor:
    """Pass a replicated value into a split computation. The backward pass sums the ranks' gradients."""
    return _Collective.apply(value, mesh, _identity, _all_reduce)


def sum_partials(value: Tensor, mesh: DeviceMesh) -> Tensor:
    """Sum the ranks' partial results."""
    return _Collective.apply(value, mesh, _all_reduce, _identity)


def gather_features(value: Tensor, mesh: DeviceMesh) -> Tensor:
    """Concatenate the ranks' values along the last dimension."""
    return _Collective.apply(value, mesh, _all_gather, _slice)


def split_features(value: Tensor, mesh: DeviceMesh) -> Tensor:
    """Return this rank's slice of the last dimension of a replicated value."""
    return _Collective.apply(value, mesh, _slice, _all_gather)


class _Collective(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, mesh: DeviceMesh, forward: _Operation, backward: _Operation) -> Tensor:
        ctx.reverse = mesh, backward, forward
        if not torch.is_inference_mode_enabled():
            return forward(value, mesh)
        with torch.inference_mode(False), torch.no_grad():  # Gloo's threads cannot write to inference tensors.
            return forward(value, mesh)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        # Going through `apply` keeps second derivatives right, as a gradient penalty needs.
        return _Collective.apply(gradient, *ctx.reverse), None, None, None


def _identity(value: Tensor, mesh: DeviceMesh) -> Tensor:
    return value.view_as(value)


def _all_reduce(value: Tensor, mesh: DeviceMesh) -> Tensor:
    # A sum of two rounds once in any dtype. Longer sums would accumulate half-precision rounding errors.
    dtype = torch.promote_types(value.dtype, torch.float32) if mesh.size() > 2 else value.dtype
    total = value.to(dtype, copy=True, memory_format=torch.contiguous_format)
    dist.all_reduce(total, group=mesh.get_group())
    return total.to(value.dtype)


def _all_gather(value: Tensor, mesh: DeviceMesh) -> Tensor:
    slices = [value.new_empty(value.shape) for _ in range(mesh.size())]
    dist.all_gather(slices, value.contiguous(), group=mesh.get_group())
    return torch.cat(slices, dim=-1)


def _slice(value: Tensor, mesh: DeviceMesh) -> Tensor:
    return value.chunk(mesh.size(), dim=-1)[mesh.get_local_rank()].clone(memory_format=torch.contiguous_format)
