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

from paceline.parallel.sharing.messages import Channel, LinkChannel

BUCKET_BYTES = 2**24

Total = tuple[Tensor | None, bool]
"""The sum of a gradient over the stages, and whether any of its terms was dense."""

EARLY_BYTES = 64 << 10
"""Early gradients are sent in messages of at least this size."""


@contextlib.contextmanager
def summed_over_stages(
    leaves: Sequence[Tensor], channel: Channel, meanwhile: Callable[[], object], sends_early: bool = False
) -> Iterator[None]:
    """Sum the gradients that arise inside the context. Earlier ones are complete already, and count once.

    `meanwhile` is called after the context, while the gradients travel. It must not change them. Between machines,
    `sends_early` sends each gradient as soon as autograd has it, which suits a single backward pass.
    """
    earlier = [leaf.grad for leaf in leaves]
    for leaf in leaves:
        leaf.grad = None
    if isinstance(channel, LinkChannel):
        sums = _LinkSums(leaves, channel)
        with sums.sending_early() if sends_early else contextlib.nullcontext():
            yield
        totals = sums.finish(meanwhile)
    else:
        yield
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


class _LinkSums:
    """Sends each term of a gradient to all ranks, which add the terms in the order of the ranks."""

    def __init__(self, leaves: Sequence[Tensor], channel: LinkChannel) -> None:
        self._leaves, self._channel = leaves, channel
        self._terms: list[tuple[int, Tensor, bool]] = []
        self._sent = self._unsent_bytes = 0

    @contextlib.contextmanager
    def sending_early(self) -> Iterator[None]:
        def on_gradient(index: int, _: Tensor) -> None:
            self._take(index)
            if self._unsent_bytes >= EARLY_BYTES:
                self._send(is_last=False)

        with contextlib.ExitStack() as hooks:
            for index, leaf in enumerate(self._leaves):
                hooks.callback(leaf.register_post_accumulate_grad_hook(functools.partial(on_gradient, index)).remove)
            yield

    def finish(self, meanwhile: Callable[[], object]) -> list[Total]:
        channel, totals = self._channel, list[Total]([(None, False)] * len(self._leaves))
        for index in range(len(self._leaves)):
            self._take(index)
        if self._leaves:
            self._send(is_last=True)
        meanwhile()
        for rank in range(channel.mesh.size if self._leaves else 0):
            is_last = False
            while not is_last:
                terms, is_last = (self._terms, True) if rank == channel.rank else channel.receive(rank)
                for index, term, is_dense in terms:
                    leaf, (total, was_dense) = self._leaves[index], totals[index]
                    if total is not None:
                        total.add_(term.to(leaf.device))
                    else:
                        is_alike = (term.stride(), term.device) == (leaf.stride(), leaf.device)
                        total = term if is_alike else torch.empty_like(leaf).copy_(term)
                    totals[index] = total, was_dense or is_dense
        return totals

    def _take(self, index: int) -> None:
        if (gradient := self._leaves[index].grad) is not None:
            self._leaves[index].grad = None
            self._terms.append((index, gradient.to_dense(), not gradient.is_sparse))
            self._unsent_bytes += self._terms[-1][1].nbytes

    def _send(self, is_last: bool) -> None:
        self._channel.broadcast((self._terms[self._sent :], is_last), self._channel.rank)
        self._sent, self._unsent_bytes = len(self._terms), 0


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
