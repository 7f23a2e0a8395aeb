"""Combine the gradients of tensors that several ranks hold."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._utils import _take_tensors

from paceline.errors import ScriptError
from paceline.model.tensor_bytes import own_hook
from paceline.model.tensor_hashes import digest_of
from paceline.parallel.sharing.messages import Channel, LinkChannel

BUCKET_BYTES = 2**24

EARLY_BYTES = 64 << 10
"""Early gradients are sent in messages of at least this size."""

Term = tuple[int, Tensor, bool]
"""A leaf's index, one rank's sum of its gradients, and whether that was dense."""


class GradientSum:
    """Collects this rank's terms of some gradients over any number of passes, and then adds those of all ranks.

    The gradients that the leaves have outside `collecting` are complete already, and count once.
    """

    def __init__(self, channel: Channel) -> None:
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
        for index, (total, is_dense) in totals.items():
            leaf, total = self._leaves[index], total if is_dense else total.to_sparse(1)
            leaf.grad = total if leaf.grad is None else add_gradients(leaf.grad, total)
        self.discard()

    def discard(self) -> None:
        self._leaves, self._terms = {}, {}

    def _totals(self, passes: int, meanwhile: Callable[[], object]) -> dict[int, tuple[Tensor, bool]]:
        meanwhile()
        if not self._leaves:
            return {}
        channel, terms = self._channel, [self._terms.get(index) for index in self._leaves]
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


class LinkSum(GradientSum):
    """Sends each rank's terms to all machines, which add them in the order of the ranks.

    The last pass sends each term as soon as autograd has it. If another pass follows after all, its terms replace
    those, so a wrong guess costs traffic and never changes a bit of the result.
    """

    _channel: LinkChannel

    def __init__(self, channel: LinkChannel, topic: str) -> None:
        super().__init__(channel)
        self._topic, self._last_topic = topic, f"the last {topic}"
        self._sent: set[int] = set()
        self._early_messages = 0
        self._last_messages: dict[int, Any] = {}

    @contextlib.contextmanager
    def collecting(self, leaves: Mapping[int, Tensor], is_last: bool = False) -> Iterator[None]:
        ready: dict[int, Tensor] = {}

        def on_gradient(index: int, leaf: Tensor) -> None:
            if leaf.grad is not None:
                ready[index] = leaf.grad
                self._sent.discard(index)
            if sum(each.numel() * each.itemsize for each in ready.values()) >= EARLY_BYTES:
                self._send_early(ready)
                ready.clear()

        if not (sends_early := is_last and bool(self._channel.mesh.peers)):
            self._sent.clear()
        with self.adding(leaves), contextlib.ExitStack() as hooks:
            for index, leaf in leaves.items() if sends_early else ():
                hook = own_hook(functools.partial(on_gradient, index))
                hooks.callback(leaf.register_post_accumulate_grad_hook(hook).remove)
            yield
        if ready:
            self._send_early(ready)

    def is_awaited(self, passes: int) -> bool:
        """Return whether another machine waits for the sum of so many passes, because its script reads a gradient."""
        mesh = self._channel.mesh
        for peer in mesh.peers:
            if peer not in self._last_messages and mesh.has_message(peer, self._last_topic):
                self._last_messages[peer] = self._channel.receive(peer, self._last_topic)
        return any(theirs <= passes for theirs, *_ in self._last_messages.values())

    def discard(self) -> None:
        super().discard()
        self._sent, self._early_messages, self._last_messages = set(), 0, {}

    def _unsent(self) -> dict[int, Tensor]:
        return {index: term for index, term in self._terms.items() if index not in self._sent}

    def _send_early(self, terms: Mapping[int, Tensor]) -> None:
        self._channel.broadcast(_listed(terms), self._channel.rank, self._topic)
        self._sent.update(terms)
        self._early_messages += 1

    def _totals(self, passes: int, meanwhile: Callable[[], object]) -> dict[int, tuple[Tensor, bool]]:
        channel, totals = self._channel, dict[int, tuple[Tensor, bool]]()
        if self._leaves:
            channel.broadcast((passes, self._early_messages, _listed(self._unsent())), channel.rank, self._last_topic)
        meanwhile()
        for rank in range(channel.mesh.size if self._leaves else 0):
            for index, term, is_dense in _listed(self._terms) if rank == channel.rank else self._receive(rank, passes):
                leaf, (total, was_dense) = self._leaves[index], totals.get(index, (None, False))
                if total is not None:
                    total.add_(term.to(leaf.device))
                else:
                    is_alike = (term.stride(), term.device) == (leaf.stride(), leaf.device)
                    total = term if is_alike else torch.empty_like(leaf).copy_(term)
                totals[index] = total, was_dense or is_dense
        return totals

    def _receive(self, peer: int, passes: int) -> list[Term]:
        channel = self._channel
        theirs, early_messages, last = self._last_messages.pop(peer, None) or channel.receive(peer, self._last_topic)
        if theirs != passes:
            raise ScriptError(
                f"rank {peer} reads gradients after {theirs} backward passes, and rank {channel.rank} after {passes}",
                "read .grad on all machines or on none, and not under `if worker.process_rank == 0`",
            )
        early = [term for _ in range(early_messages) for term in channel.receive(peer, self._topic)]
        return list({term[0]: term for term in (*early, *last)}.values())


def _listed(terms: Mapping[int, Tensor]) -> list[Term]:
    return [(index, term.to_dense(), not term.is_sparse) for index, term in terms.items()]


def new_sum(channel: Channel, topic: str) -> GradientSum:
    return LinkSum(channel, topic) if isinstance(channel, LinkChannel) else GradientSum(channel)


def add_gradients(total: Tensor, term: Tensor) -> Tensor:
    """Add in place where that is possible, which it is not for a sparse total and a dense term."""
    return term.add_(total) if total.is_sparse and not term.is_sparse else total.add_(term)


def copy_from_first_rank(parameters: Sequence[Tensor], channel: Channel) -> None:
    """Make gradients bitwise identical, because devices can round the same computation differently."""
    gradients = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
    name = f"the gradients of {sum(map(Tensor.numel, gradients))} replicated weights"
    if isinstance(channel, LinkChannel) and sum(each.nbytes for each in gradients) > 16 * EARLY_BYTES:
        digests = zip(*channel.mesh.all_gather(name, list(map(digest_of, gradients))), strict=True)
        gradients = [each for each, own in zip(gradients, digests, strict=True) if len(set(own)) > 1]
    else:
        channel.mesh.check_in(name)  # Gloo aborts the process if the sizes of a collective differ.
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
