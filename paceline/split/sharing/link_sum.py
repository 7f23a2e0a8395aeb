"""Give the gradients of joined machines to their sum, while the last backward pass still runs.

A *leaf* is a tensor that gets a gradient, and a machine's *term* of a leaf is the gradient from its own backward
passes. A machine may have no term for a leaf, or a sparse one.

In each step, `gradients.py` runs every backward pass inside `collecting`. Once the script reads a gradient, clips or
steps, it calls the base class's `finish` on every machine. That calls `_totals`, and adds the result to `.grad`.
"""

import contextlib
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.model.gradient_norms import norms_of
from paceline.model.passes.trials import read_clock
from paceline.model.tensor_bytes import own_hook
from paceline.split.sharing.gradient_sums import GradientSum
from paceline.split.sharing.link_exchange import HostExchange, PeerExchange
from paceline.split.sharing.link_peers import LinkPeers, Manifest
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.sum_check import Samples, SumCheck
from paceline.sums.compression import Compression
from paceline.sums.hosts import Hosts
from paceline.sums.residuals import is_reset
from paceline.utils.program_line import program_line
from paceline.utils.torch_private import foreach_mul_, post_accumulate_grad_hooks


class OwnTerms(NamedTuple):
    """Makes each machine keep its terms, because the machines average their weights' changes instead.

    Attributes:
        factor: Turns this machine's term into an estimate of the whole sum.
        on_gradients: Gets this machine's estimate for each leaf with a term on any machine, and all machines' norms.
    """

    factor: float
    on_gradients: Callable[[Mapping[int, Tensor], Sequence[float]], object]


class LinkSum(GradientSum):
    """Collects a machine's terms, and sums them with those of the other machines.

    The pass that is expected to be the last sends its terms in buckets while autograd computes the rest. If another
    pass follows after all, its terms replace those, so a wrong guess costs traffic and never changes a bit of the
    result.

    The base class keeps `_leaves` and this machine's `_terms`, both by index. Inside its `adding`, each leaf's `.grad`
    is the term, so that autograd accumulates into it. Its `busy_s` is the time spent on sending during passes.

    Args:
        channel: Provides the mesh of the machines.
        topic: Names this sum's messages, which keeps them apart from those of other sums.

    Attributes:
        peers: The transport.
        compression: The codec and its error feedback. It begins exact.
        may_compress: Returns whether the codec applies to the sum that begins now.
        slow_ranks: The ranks whose links should carry as little as possible. All machines change it together.
        check: Verifies the exact sums, if it is set.
        own_terms: If it is set, only the manifests travel.
    """

    _channel: LinkChannel

    def __init__(self, channel: LinkChannel, topic: str) -> None:
        super().__init__(channel)
        self.peers = LinkPeers(channel.mesh, topic)
        self.compression = Compression()
        self.may_compress: Callable[[], bool] = lambda: True
        self.slow_ranks: Collection[int] = ()
        self.check: SumCheck | None = None
        self.own_terms: OwnTerms | None = None
        self._own_samples: Samples = {}
        self._mesh = channel.mesh
        self._exchange = PeerExchange(self.peers)
        self._exchange_size = 0
        """The number of machines for which `_exchange` was chosen. It only ever shrinks."""
        self._sent: set[int] = set()
        """The leaves whose current term the peers have been sent."""

    @contextlib.contextmanager
    def collecting(self, leaves: Mapping[int, Tensor], is_last: bool = False) -> Iterator[None]:
        """Add the gradients that arise in the block to this rank's terms. With `is_last`, send them as they arise."""
        self.include(leaves)
        watching = contextlib.nullcontext() if self.check is None else self.check.watching(leaves)
        with watching, self._sending(leaves, is_last):
            yield

    @contextlib.contextmanager
    def _sending(self, leaves: Mapping[int, Tensor], is_last: bool) -> Iterator[None]:
        sends_early = is_last and bool(self._mesh.peers) and self.own_terms is None
        if not sends_early:
            self._sent.clear()  # This pass may change terms that an earlier one has sent.
            with self.adding(leaves):
                yield
            return

        indices = {id(leaf): index for index, leaf in leaves.items()}
        schedule = self._exchange.sum.schedule(leaves.values())
        ready: dict[int, Tensor] = {}

        def on_gradient(leaf: Tensor) -> None:
            term = leaf.grad  # Inside `adding`, `.grad` is this rank's term.
            if term is None:
                return
            index = indices[id(leaf)]
            ready[index] = term
            self._sent.discard(index)  # Any term that the peers have for this leaf is outdated.
            if schedule.ends_bucket(term):
                self._send_early(ready)
                ready.clear()

        with self.adding(leaves), _after_accumulation(leaves.values(), on_gradient):
            yield
        self._send_early(ready)

    def include(self, leaves: Mapping[int, Tensor]) -> None:
        """Name leaves for which any rank may have terms. The first call after `finish` or `discard` begins a sum."""
        if not self._leaves:
            self._begin(leaves)
        super().include(leaves)

    def _begin(self, leaves: Mapping[int, Tensor]) -> None:
        """Start a sum. The leaves still show the gradients that the script has left in them."""
        is_exact = self.compression.is_exact or not self.may_compress()
        if self._exchange_size != self._mesh.size:
            self._exchange_size = self._mesh.size
            hosts = Hosts.find(self._mesh.host_ids)
            self._exchange = PeerExchange(self.peers) if hosts is None else HostExchange(self._mesh, self.peers, hosts)
        self._exchange.begin(self._leaves, leaves, None if is_exact else self.compression, self.slow_ranks)
        residuals = self.compression.residuals
        if is_exact:
            residuals.clear()
        # A script that has reset a gradient without a step has rejected it, and with it its rounding error.
        pending = residuals.pending_indices
        residuals.roll_back({index for index in pending if index not in leaves or is_reset(leaves[index])})
        residuals.rescale()
        if is_exact and self.check is not None and self._mesh.peers and self.own_terms is None:
            self.check.begin(leaves)

    def is_awaited(self, passes: int) -> bool:
        """Return whether another machine waits for the sum of so many passes, because its script reads a gradient."""
        for peer in self._mesh.peers:
            manifest = self.peers.find_manifest(peer)
            if manifest is not None and manifest.passes <= passes:
                return True
        return False

    def discard(self) -> None:
        """Forget the current sum, because it is finished or no longer wanted."""
        super().discard()
        self._exchange.discard()
        if self.check is not None:
            self.check.end()
        self._own_samples = {}
        self._sent = set()

    def _totals(self, passes: int, meanwhile: Callable[[], object]) -> dict[int, tuple[Tensor, bool]]:
        """Complete the exchange. Return each leaf's dense sum, and whether any machine's term of it was dense.

        Args:
            passes: The number of backward passes that the sum covers. It must be the same on all machines.
            meanwhile: Other work, which runs while this machine's terms travel.
        """
        if not self._leaves:
            return super()._totals(passes, meanwhile)
        if self.own_terms is not None:
            return self._own_totals(self.own_terms, passes, meanwhile)
        self._send_rest(passes)
        meanwhile()
        totals = self._exchange.finish(self._terms)

        # All terms travel as dense tensors. `finish` makes a sum sparse again if all of its terms were sparse.
        dense = {index for index, term in self._terms.items() if not term.is_sparse}
        for manifest in self.peers.manifests.values():
            dense.update(manifest.dense)
        return {index: (_laid_out_like(self._leaves[index], total), index in dense) for index, total in totals.items()}

    def _own_totals(
        self, own: OwnTerms, passes: int, meanwhile: Callable[[], object]
    ) -> dict[int, tuple[Tensor, bool]]:
        """Return this machine's estimates in place of the sums.

        The script must take the same decisions everywhere. So the same leaves get a gradient on all machines, and if
        one machine's are not finite, neither are the others'.
        """
        terms = {index: term.detach().to_dense() for index, term in self._terms.items()}
        if terms:
            foreach_mul_(list(terms.values()), own.factor)
        manifest = self._manifest(passes)
        manifest.norm = math.hypot(*norms_of(list(terms.values())))
        self.peers.send_manifest(manifest, 0)
        self.peers.meter.end_terms()
        meanwhile()
        self.peers.wait_for_manifests()

        by_rank = self.peers.manifests | {self._mesh.rank: manifest}
        norms = [by_rank[rank].norm for rank in range(self._mesh.size)]
        dense = {index for each in by_rank.values() for index in each.dense}
        present = sorted(dense.union(*(each.sparse for each in by_rank.values())))
        totals = {index: terms[index] if index in terms else torch.zeros_like(self._leaves[index]) for index in present}
        if math.isfinite(manifest.norm) and not math.isfinite(sum(norms)):
            for total in totals.values():
                total.fill_(math.nan)
        own.on_gradients(totals, norms)
        return {index: (total, index in dense) for index, total in totals.items()}

    def _verify(self, totals: Mapping[int, Tensor]) -> None:
        if self.check is not None:
            self.check.verify(totals, [self._own_samples, *(each.samples for each in self.peers.manifests.values())])

    def _send_early(self, terms: Mapping[int, Tensor]) -> None:
        """Send terms during a backward pass, ahead of the manifest."""
        for bucket in self._exchange.sum.split_by_format(terms):
            # The copy to the host would wait for the queued kernels, whose time belongs to the pass. `read_clock`
            # waits for them first, so that `busy_s` counts only the sending.
            device = next(iter(bucket.values())).device
            began_s = read_clock(device)
            self._exchange.send_early(bucket)
            self.busy_s += time.perf_counter() - began_s
        self._sent.update(terms)

    def _send_rest(self, passes: int) -> None:
        """Send the manifest, and then the terms that no backward pass has sent."""
        if not self._mesh.peers:
            return
        unsent = {index: term for index, term in self._terms.items() if index not in self._sent}
        self._own_samples = {} if self.check is None else self.check.own_samples()
        self._exchange.send_rest(unsent, self._manifest(passes))

    def _manifest(self, passes: int) -> Manifest:
        """Return the manifest of the final terms. The transport fills in the number of buckets."""
        return Manifest(
            passes=passes,
            buckets=0,
            dense=[index for index, term in self._terms.items() if not term.is_sparse],
            sparse=[index for index, term in self._terms.items() if term.is_sparse],
            line=program_line(),
            samples=self._own_samples,
        )


def new_sum(channel: Channel, topic: str) -> GradientSum:
    """Return a `LinkSum` for joined machines, and otherwise the sum that uses `torch.distributed`."""
    return LinkSum(channel, topic) if isinstance(channel, LinkChannel) else GradientSum(channel)


@contextlib.contextmanager
def _after_accumulation(leaves: Iterable[Tensor], on_gradient: Callable[[Tensor], None]) -> Iterator[None]:
    """Give all leaves one post-accumulate-grad hook for a while, without the cost of a handle for each."""
    hook = own_hook(on_gradient)
    tables: list[Any] = []
    for leaf in leaves:
        if post_accumulate_grad_hooks(leaf) is None:  # The first registration creates the table that autograd reads.
            leaf.register_post_accumulate_grad_hook(hook).remove()
        tables.append(post_accumulate_grad_hooks(leaf))
    for table in tables:
        table[hook] = hook
    try:
        yield
    finally:
        for table in tables:
            table.pop(hook, None)


def _laid_out_like(leaf: Tensor, values: Tensor) -> Tensor:
    """Return flat or shaped values in the layout that autograd gives the leaf's gradient."""
    shaped = values if values.shape == leaf.shape else values.view(leaf.shape)
    if shaped.stride() == leaf.stride():
        return shaped.data
    return torch.empty_like(leaf, dtype=values.dtype).copy_(shaped)
