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

from paceline.parallel.pipeline.messages import Channel, LinkChannel

BUCKET_BYTES = 2**24

Total = tuple[Tensor | None, bool]
"""The sum of a gradient over the stages, and whether any of its terms was dense."""


@contextlib.contextmanager
def summed_over_stages(leaves: Sequence[Tensor], channel: Channel, meanwhile: Callable[[], object]) -> Iterator[None]:
    """Sum the gradients that arise inside the context. Earlier ones are complete already, and count once.

    `meanwhile` is called after the context, while the gradients travel. It must not change them.
    """
    earlier = [leaf.grad for leaf in leaves]
    for leaf in leaves:
        leaf.grad = None
    yield
    if isinstance(channel, LinkChannel):
        totals = _sum_over_links(leaves, channel, meanwhile)
    else:
        meanwhile()
        totals = _all_reduce(leaves, channel) if leaves else []
    for leaf, previous, (total, is_dense) in zip(leaves, earlier, totals, strict=True):
        leaf.grad = previous
        if total is not None:
            total = total if is_dense else total.to_sparse(1)
            leaf.grad = total if previous is None else previous.add_(total)


def _all_reduce(leaves: Sequence[Tensor], channel: Channel) -> list[Total]:
    kinds = [[leaf.grad is not None, leaf.grad is not None and not leaf.grad.is_sparse] for leaf in leaves]
    counts = torch.tensor(kinds, dtype=torch.int32, device=channel.device)
    dist.all_reduce(counts, group=channel.group)
    users, dense_users = counts.T.tolist()
    totals = [
        None if not used else torch.zeros_like(leaf) if leaf.grad is None else leaf.grad.to_dense()
        for leaf, used in zip(leaves, users, strict=True)
    ]
    _in_buckets([each for each in totals if each is not None], functools.partial(dist.all_reduce, group=channel.group))
    return [(total, bool(dense)) for total, dense in zip(totals, dense_users, strict=True)]


def _sum_over_links(leaves: Sequence[Tensor], channel: LinkChannel, meanwhile: Callable[[], object]) -> list[Total]:
    """Send each gradient from the stages that have one, and add them in the order of the ranks."""
    own = [(None, False) if each.grad is None else (each.grad.to_dense(), not each.grad.is_sparse) for each in leaves]
    if leaves:
        channel.broadcast(own, channel.rank)
    meanwhile()
    ranks = [own if rank == channel.rank or not leaves else channel.receive(rank) for rank in range(channel.mesh.size)]
    totals: list[Total] = []
    for leaf, parts in zip(leaves, zip(*ranks, strict=True), strict=True):
        terms = [term.to(leaf.device) for term, _ in parts if term is not None]
        total = torch.empty_like(leaf).copy_(functools.reduce(torch.add, terms)) if terms else None
        totals.append((total, any(is_dense for _, is_dense in parts)))
    return totals


def copy_from_first_stage(parameters: Sequence[Tensor], channel: Channel) -> None:
    """Make gradients bitwise identical, because devices can round the same computation differently."""
    gradients = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
    # Gloo aborts the process if the sizes of a collective differ.
    channel.mesh.check_in(f"the gradients of {sum(map(Tensor.numel, gradients))} replicated weights")
    _in_buckets(gradients, lambda joined: joined.copy_(channel.broadcast(joined, 0)))


def _in_buckets(tensors: Sequence[Tensor], collective: Callable[[Tensor], Any]) -> None:
    """Apply an in-place collective to many small tensors with few messages."""
    for bucket in _take_tensors(map(_local, tensors), BUCKET_BYTES):
        joined = torch.cat([tensor.reshape(-1) for tensor in bucket])
        collective(joined)
        for tensor, part in zip(bucket, joined.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(part.view(tensor.shape))


def _local(tensor: Tensor) -> Tensor:
    return getattr(tensor, "_local_tensor", tensor)
