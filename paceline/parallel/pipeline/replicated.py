"""Combine the gradients of tensors that every stage holds."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._utils import _take_tensors

from paceline.parallel.pipeline.messages import Channel

BUCKET_BYTES = 2**24


@contextlib.contextmanager
def summed_over_stages(leaves: Sequence[Tensor], channel: Channel) -> Iterator[None]:
    """Sum the gradients that arise inside the context. Earlier ones are complete already, and count once."""
    earlier = [leaf.grad for leaf in leaves]
    for leaf in leaves:
        leaf.grad = None
    yield
    if not leaves:
        return
    kinds = [[leaf.grad is not None, leaf.grad is not None and not leaf.grad.is_sparse] for leaf in leaves]
    counts = torch.tensor(kinds, dtype=torch.int32, device=channel.device)
    dist.all_reduce(counts, group=channel.group)
    users, dense_users = counts.T.tolist()
    totals = {
        index: torch.zeros_like(leaf) if leaf.grad is None else leaf.grad.to_dense()
        for index, leaf in enumerate(leaves)
        if users[index]
    }
    _in_buckets(list(totals.values()), functools.partial(dist.all_reduce, group=channel.group))
    for index, (leaf, previous) in enumerate(zip(leaves, earlier, strict=True)):
        leaf.grad = previous
        if index in totals:
            total = totals[index] if dense_users[index] else totals[index].to_sparse(1)
            leaf.grad = total if previous is None else previous.add_(total)


def copy_from_first_stage(parameters: Sequence[Tensor], channel: Channel) -> None:
    """Make gradients bitwise identical, because devices can round the same computation differently."""
    gradients = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
    # Gloo aborts the process if the sizes of a collective differ.
    channel.mesh.barrier(f"the gradients of {sum(map(Tensor.numel, gradients))} replicated weights")
    _in_buckets(gradients, functools.partial(dist.broadcast, group=channel.group, group_src=0))


def _in_buckets(tensors: Sequence[Tensor], collective: Callable[[Tensor], Any]) -> None:
    """Apply an in-place collective to many small tensors with few messages."""
    for bucket in _take_tensors(map(_local, tensors), BUCKET_BYTES):
        joined = torch.cat([tensor.reshape(-1) for tensor in bucket])
        collective(joined)
        for tensor, part in zip(bucket, joined.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(part.view(tensor.shape))


def _local(tensor: Tensor) -> Tensor:
    return getattr(tensor, "_local_tensor", tensor)
