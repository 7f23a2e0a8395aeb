"""Combine the gradients of tensors that several ranks hold."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from paceline.model.tensor_hashes import digest_of
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.utils.torch_private import take_tensors

BUCKET_BYTES = 2**24
"""The size of the buckets of a blocking collective."""

MAX_UNCOMPARED_BYTES = 2**20
"""Machines compare the hashes of larger gradients first, and copy only those that differ."""


class GradientSum:
    """Collects this rank's terms of some gradients over any number of passes, and then adds those of all ranks.

    The gradients that the leaves have outside `collecting` are complete already, and count once.

    Attributes:
        busy_s: The total time that the calling thread has spent on sending gradients inside backward passes.
    """

    def __init__(self, channel: Channel) -> None:
        self.busy_s = 0.0
        self._channel = channel
        self._leaves: dict[int, Tensor] = {}
        self._terms: dict[int, Tensor] = {}

    def collecting(self, leaves: Mapping[int, Tensor], is_last: bool = False) -> AbstractContextManager[None]:
        """Add the gradients that arise in the block to this rank's terms. `is_last` says that no more are expected."""
        return self.adding(leaves)

    @contextlib.contextmanager
    def adding(self, leaves: Mapping[int, Tensor]) -> Iterator[None]:
        """Show this rank's terms as the leaves' gradients. Those that have been sent must not change."""
        self.include(leaves)
        earlier = {index: leaf.grad for index, leaf in leaves.items()}
        for index, leaf in leaves.items():
            leaf.grad = self._terms.get(index)
        try:
            yield
        finally:
            for index, leaf in leaves.items():
                if leaf.grad is not None:
                    self._terms[index] = leaf.grad
                leaf.grad = earlier[index]

    def include(self, leaves: Mapping[int, Tensor]) -> None:
        """Name leaves for which other ranks may have terms."""
        self._leaves.update(leaves)

    def finish(self, passes: int = 0, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Add the sums to the leaves' gradients. `meanwhile` runs while they travel, and must not change them."""
        totals = self._totals(passes, meanwhile)
        self._verify({index: total for index, (total, _) in totals.items()})
        for index, (total, is_dense) in totals.items():
            leaf = self._leaves[index]
            gradient = total if is_dense else total.to_sparse(1)
            leaf.grad = gradient if leaf.grad is None else add_gradients(leaf.grad, gradient)
        self.discard()

    def discard(self) -> None:
        """Forget the leaves and this rank's terms."""
        self._leaves = {}
        self._terms = {}

    def _verify(self, totals: Mapping[int, Tensor]) -> None:
        """Check the sums before they reach the leaves. Those of `torch.distributed` need no check."""

    def _totals(self, passes: int, meanwhile: Callable[[], object]) -> dict[int, tuple[Tensor, bool]]:
        """Return each leaf's dense sum, and whether any of its terms was dense."""
        meanwhile()
        if not self._leaves:
            return {}
        channel = self._channel
        terms = [self._terms.get(index) for index in self._leaves]
        kinds = [[term is not None, term is not None and not term.is_sparse] for term in terms]
        counts = torch.tensor(kinds, dtype=torch.int32, device=channel.device)
        dist.all_reduce(counts, group=channel.group)
        totals = {
            index: (torch.zeros_like(leaf) if term is None else term.to_dense(), bool(dense))
            for (index, leaf), term, (used, dense) in zip(self._leaves.items(), terms, counts.tolist(), strict=True)
            if used
        }
        _in_buckets([total for total, _ in totals.values()], functools.partial(dist.all_reduce, group=channel.group))
        return totals


def add_gradients(total: Tensor, term: Tensor) -> Tensor:
    """Add in place where that is possible, which it is not for a sparse total and a dense term."""
    return term.add_(total) if total.is_sparse and not term.is_sparse else total.add_(term)


def copy_from_first_rank(parameters: Sequence[Tensor], channel: Channel) -> None:
    """Make gradients bitwise identical, because devices can round the same computation differently."""
    gradients = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
    name = f"the gradients of {sum(map(Tensor.numel, gradients))} replicated weights"
    if isinstance(channel, LinkChannel) and sum(each.nbytes for each in gradients) > MAX_UNCOMPARED_BYTES:
        digests = zip(*channel.mesh.all_gather(name, list(map(digest_of, gradients))), strict=True)
        gradients = [each for each, own in zip(gradients, digests, strict=True) if len(set(own)) > 1]
    else:
        channel.mesh.check_in(name)  # Gloo aborts the process if the sizes of a collective differ.
    _in_buckets(gradients, functools.partial(_copy_bucket, channel))


def _copy_bucket(channel: Channel, joined: Tensor) -> None:
    """The first machine sends each value once, and the others pass their slices on to each other."""
    if not isinstance(channel, LinkChannel):
        joined.copy_(channel.broadcast(joined, 0))
        return
    slices = dict(enumerate(joined.tensor_split(channel.mesh.size - 1), start=1))
    if (own := slices.pop(channel.rank, None)) is not None:
        own.copy_(channel.receive(0))
    for peer, values in slices.items():
        channel.send(values if own is None else own, peer)
    for peer, values in () if own is None else slices.items():
        values.copy_(channel.receive(peer))


def _in_buckets(tensors: Sequence[Tensor], collective: Callable[[Tensor], Any]) -> None:
    """Apply an in-place collective to many small tensors with few messages."""
    for bucket in take_tensors(map(_local, tensors), BUCKET_BYTES):
        joined = torch.cat([tensor.reshape(-1) for tensor in bucket])
        collective(joined)
        for tensor, part in zip(bucket, joined.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(part.view(tensor.shape))


def _local(tensor: Tensor) -> Tensor:
    return getattr(tensor, "_local_tensor", tensor)
