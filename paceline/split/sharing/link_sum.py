"""Sum gradients over the links between joined machines, while the last backward pass still runs.

This is the counterpart of DDP's bucketed all-reduce for machines that each run one rank. A *leaf* is a tensor that gets
a gradient, usually a parameter, and has the same index on all machines. A machine's *term* of a leaf is the gradient
from its own backward passes. A machine may have no term for a leaf, or a sparse one. A *bucket* is a group of terms
that travels as one message, and a *manifest* tells the peers that a machine's terms are final.

In each step, `gradients.py` runs every backward pass inside `collecting`. Once the script reads a gradient, clips or
steps, it calls the base class's `finish` on every machine. That calls `_totals`, and adds the result to `.grad`.

With leaves a, b and c, one machine's messages to a peer may be:

    last backward pass:   bucket {c, b}, bucket {a}
    one more pass:        bucket {b}                  It replaces the first term of b.
    `finish`:             manifest: 3 buckets, with terms of a, b and c
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model.passes.trials import read_clock
from paceline.model.tensor_bytes import flat, own_hook
from paceline.split.sharing.buckets import EARLY_BYTES, BucketCoder, BucketSchedule, unpack
from paceline.split.sharing.gradient_sums import GradientSum
from paceline.split.sharing.link_meter import LinkMeter
from paceline.split.sharing.messages import Channel, LinkChannel
from paceline.split.sharing.sum_check import Samples, SumCheck
from paceline.utils.program_line import at_line, program_line
from paceline.utils.torch_private import foreach_add, foreach_add_, post_accumulate_grad_hooks

WHOLE = 0
"""The coder numbers the slices of a term. Two machines send each term as a single slice, which has this number."""


class _Manifest(msgspec.Struct, array_like=True):
    """What a machine tells each peer when its terms are final.

    Attributes:
        passes: The number of backward passes that the sum covers.
        buckets: The number of buckets for that peer, including those that follow this message.
        dense: The leaves for which the machine has a dense term.
        sparse: The leaves for which it has a sparse term.
        line: The line at which the machine's program needs the sum, for error messages.
        samples: What the `SumCheck` has noted of its gradients.
    """

    passes: int
    buckets: int
    dense: list[int]
    sparse: list[int]
    line: str = ""
    samples: Samples = {}


class LinkSum(GradientSum):
    """The gradient sum of joined machines: a reduce-scatter and an all-gather, each of which takes one latency.

    Each of N machines gets one slice of every term, adds those in the order of the ranks, and sends the sum to all. It
    thus sends and receives 2 (N - 1) / N gradients. Two machines swap whole terms, which saves the second latency.

    The pass that is expected to be the last sends its terms in buckets while autograd computes the rest. If another
    pass follows after all, its terms replace those, so a wrong guess costs traffic and never changes a bit of the
    result.

    The base class keeps `_leaves` and this machine's `_terms`, both by index. Inside its `adding`, each leaf's `.grad`
    is the term, so that autograd accumulates into it. Its `busy_s` is the time spent on sending during passes.

    Args:
        channel: Provides the *mesh*, whose `post` queues a message for a peer and whose `take` waits for one.
        topic: Names this sum's messages, which keeps them apart from those of other sums.

    Attributes:
        coder: Turns the buckets into messages, and may compress them.
        meter: Posts buckets through the mesh, and times them on the links once it is turned on.
        check: Verifies the exact sums, if it is set.
    """

    _channel: LinkChannel

    def __init__(self, channel: LinkChannel, topic: str) -> None:
        super().__init__(channel)
        self.coder = BucketCoder()
        self.meter = LinkMeter(channel.mesh)
        self.check: SumCheck | None = None
        self._own_samples: Samples = {}
        self._mesh = channel.mesh
        self._topic = topic
        self._manifest_topic = f"the last {topic}"
        self._manifests: dict[int, _Manifest] = {}
        """The manifests that have arrived for the current sum, by peer."""
        self._sent: set[int] = set()
        """The leaves whose current term the peers have been sent."""
        self._early_buckets = 0
        """The buckets sent since the last manifest. `discard` keeps the count, as the peers must still take them."""

    @contextlib.contextmanager
    def collecting(self, leaves: Mapping[int, Tensor], is_last: bool = False) -> Iterator[None]:
        """Add the gradients that arise in the block to this rank's terms. With `is_last`, send them as they arise."""
        self.include(leaves)
        watching = contextlib.nullcontext() if self.check is None else self.check.watching(leaves)
        with watching, self._sending(leaves, is_last):
            yield

    @contextlib.contextmanager
    def _sending(self, leaves: Mapping[int, Tensor], is_last: bool) -> Iterator[None]:
        sends_early = is_last and bool(self._mesh.peers)
        if not sends_early:
            self._sent.clear()  # This pass may change terms that an earlier one has sent.
            with self.adding(leaves):
                yield
            return

        indices = {id(leaf): index for index, leaf in leaves.items()}
        schedule = self._schedule(leaves.values())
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
        begins_sum = not self._leaves
        if begins_sum:
            self.coder.begin(leaves)
            if self.check is not None and self._mesh.peers and self.coder.is_exact:
                self.check.begin(leaves)
        super().include(leaves)

    def is_awaited(self, passes: int) -> bool:
        """Return whether another machine waits for the sum of so many passes, because its script reads a gradient."""
        for peer in self._mesh.peers:
            manifest = self._find_manifest(peer)
            if manifest is not None and manifest.passes <= passes:
                return True
        return False

    def discard(self) -> None:
        """Forget the current sum, because it is finished or no longer wanted."""
        super().discard()
        self.coder.discard()
        if self.check is not None:
            self.check.end()
        self._own_samples = {}
        self._sent = set()
        self._manifests = {}

    def _totals(self, passes: int, meanwhile: Callable[[], object]) -> dict[int, tuple[Tensor, bool]]:
        """Complete the exchange. Return each leaf's dense sum, and whether any machine's term of it was dense.

        Args:
            passes: The number of backward passes that the sum covers. It must be the same on all machines.
            meanwhile: Other work, which runs while this machine's terms travel.
        """
        if not self._leaves:
            return super()._totals(passes, meanwhile)
        self._send_rest(passes)
        meanwhile()

        terms = {index: term.detach().to_dense() for index, term in self._terms.items()}
        if self._mesh.size == 2:
            # With compression, this machine must add the same rounded values as its peer, or their sums would differ.
            self.coder.round_as_sent(terms, WHOLE)
            totals = self._add_whole_terms(terms, passes)
        elif self._mesh.size > 2:
            totals = self._all_gather(self._reduce_scatter(terms, passes))
        else:  # This machine is alone.
            totals = terms
        self.coder.finish()

        # All terms travel as dense tensors. `finish` makes a sum sparse again if all of its terms were sparse.
        dense = {index for index, term in self._terms.items() if not term.is_sparse}
        for manifest in self._manifests.values():
            dense.update(manifest.dense)
        return {index: (_laid_out_like(self._leaves[index], total), index in dense) for index, total in totals.items()}

    def _verify(self, totals: Mapping[int, Tensor]) -> None:
        if self.check is not None:
            self.check.verify(totals, [self._own_samples, *(each.samples for each in self._manifests.values())])

    # Sending ----------------------------------------------------------------------------------------------------------

    def _schedule(self, tensors: Iterable[Tensor]) -> BucketSchedule:
        """Plan where the buckets end, so that no message is tiny. Four machines cut a bucket into four slices."""
        slices = self._mesh.size if self._mesh.size > 2 else 1
        return BucketSchedule(tensors, min_bytes=EARLY_BYTES * slices)

    def _buckets(self, tensors: Mapping[int, Tensor]) -> list[dict[int, Tensor]]:
        """Divide finished tensors into buckets, so that a peer can work on one while the next travels."""
        schedule = self._schedule(tensors.values())
        buckets: list[dict[int, Tensor]] = []
        current: dict[int, Tensor] = {}
        for index, tensor in tensors.items():
            current[index] = tensor
            if schedule.ends_bucket(tensor):
                buckets += self._split_by_format(current)
                current = {}
        return buckets + self._split_by_format(current)

    def _split_by_format(self, tensors: Mapping[int, Tensor]) -> list[dict[int, Tensor]]:
        """Divide tensors into buckets with one dtype, device and codec each."""
        # The coder must not compress a leaf that has a sparse term on any machine.
        sparse = [index for index, tensor in tensors.items() if tensor.is_sparse]
        for manifest in self._manifests.values():
            sparse += manifest.sparse
        return self.coder.group(tensors, self._leaves, sparse)

    def _send_early(self, terms: Mapping[int, Tensor]) -> None:
        """Send terms during a backward pass, ahead of the manifest."""
        for bucket in self._split_by_format(terms):
            # The copy to the host would wait for the queued kernels, whose time belongs to the pass. `read_clock`
            # waits for them first, so that `busy_s` counts only the sending.
            device = next(iter(bucket.values())).device
            began_s = read_clock(device)
            self._send(bucket)
            self.busy_s += time.perf_counter() - began_s
            self._early_buckets += 1
        self._sent.update(terms)

    def _send_rest(self, passes: int) -> None:
        """Send the manifest, and then the terms that no backward pass has sent."""
        if not self._mesh.peers:
            return
        unsent = {index: term for index, term in self._terms.items() if index not in self._sent}
        buckets = self._buckets(unsent)
        self._own_samples = {} if self.check is None else self.check.own_samples()
        manifest = _Manifest(
            passes=passes,
            buckets=self._early_buckets + len(buckets),
            dense=[index for index, term in self._terms.items() if not term.is_sparse],
            sparse=[index for index, term in self._terms.items() if term.is_sparse],
            line=program_line(),
            samples=self._own_samples,
        )
        self._early_buckets = 0
        for peer in self._mesh.peers:
            self._mesh.post(peer, self._manifest_topic, msgspec.msgpack.encode(manifest))
        for bucket in buckets:
            self._send(bucket)
        self.meter.end_terms()

    def _send(self, bucket: Mapping[int, Tensor]) -> None:
        """Send an only peer the whole bucket. Of several peers, send each the slice of every term that it adds up."""
        mesh = self._mesh
        terms = {index: term.to_dense().reshape(-1) for index, term in bucket.items()}
        if mesh.size == 2:
            self.meter.post(mesh.peers[0], self._topic, self.coder.pack(terms, WHOLE))
            return
        slices = {index: term.tensor_split(mesh.size) for index, term in terms.items()}
        for offset in range(1, mesh.size):  # Each rank starts with another peer, so that all links are in use.
            peer = (mesh.rank + offset) % mesh.size
            theirs = {index: each[peer] for index, each in slices.items()}
            self.meter.post(peer, self._topic, self.coder.pack(theirs, peer))

    # Receiving --------------------------------------------------------------------------------------------------------

    def _find_manifest(self, peer: int) -> _Manifest | None:
        """Return the peer's manifest for the current sum, or None if it has not arrived. This never waits."""
        if peer not in self._manifests and self._mesh.has_message(peer, self._manifest_topic):
            payload = self._mesh.take(peer, self._manifest_topic)
            self._manifests[peer] = msgspec.msgpack.decode(payload, type=_Manifest)
        return self._manifests.get(peer)

    def _receive(self, peer: int, passes: int) -> Iterator[dict[int, Tensor]]:
        """Yield a peer's buckets as they arrive. A later one may replace the terms of an earlier one."""
        mesh = self._mesh

        def has_news() -> bool:
            has_manifest = peer in self._manifests or mesh.has_message(peer, self._manifest_topic)
            return has_manifest or mesh.has_message(peer, self._topic)

        # Only the manifest says how many buckets there are, so the first loop takes buckets until it has come, and the
        # second takes the rest. A link keeps its order, so a bucket ahead of the manifest cannot be of the next sum.
        received = 0
        while True:
            mesh.wait(has_news)
            manifest = self._find_manifest(peer)
            if manifest is not None:
                break
            yield unpack(mesh.take(peer, self._topic), self._leaves)
            received += 1

        if manifest.passes != passes:
            mesh.fail_diverged(self._unequal_passes_error(peer, manifest, passes))
        for _ in range(manifest.buckets - received):
            yield unpack(mesh.take(peer, self._topic), self._leaves)

    def _unequal_passes_error(self, peer: int, manifest: _Manifest, passes: int) -> ScriptError:
        mesh = self._mesh
        theirs = f"machine {mesh.machines[peer]} reads gradients after {manifest.passes} backward passes"
        own = f"machine {mesh.machines[mesh.rank]} after {passes}"
        return ScriptError(
            f"{at_line(theirs, manifest.line)}, and {at_line(own, program_line())}",
            "read .grad on all machines or on none, and not under `if worker.process_rank == 0`",
        )

    def _only_final_leaves(self, peer: int, received: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Keep the leaves that the peer's manifest names. It has sent the others for a sum that it then discarded."""
        manifest = self._manifests[peer]
        return {index: received[index] for index in (*manifest.dense, *manifest.sparse)}

    # Adding -----------------------------------------------------------------------------------------------------------

    def _add_whole_terms(self, terms: dict[int, Tensor], passes: int) -> dict[int, Tensor]:
        """Add the only peer's buckets as they arrive. Swapping two operands changes no bit, so both ranks agree."""
        (peer,) = self._mesh.peers
        sums: dict[int, Tensor] = {}
        for bucket in self._receive(peer, passes):
            common = [index for index in bucket if index in terms]
            if common:
                own = [terms[index] for index in common]
                theirs = [bucket.pop(index).view_as(terms[index]) for index in common]
                # The sums are new tensors. If the peer replaces a term, this rank's is needed again.
                sums.update(zip(common, foreach_add(own, theirs), strict=True))
            # Only the peer has a term for the remaining leaves. It is copied, because it is a view of the message.
            for index, term in bucket.items():
                sums[index] = term.clone()
        # Where the peer has no term, this rank's term is the sum.
        return terms | self._only_final_leaves(peer, sums)

    def _reduce_scatter(self, terms: Mapping[int, Tensor], passes: int) -> dict[int, Tensor]:
        """Return a flat tensor for each leaf that has a term anywhere. Only this rank's slice of it is the sum.

        If three ranks have the terms [1, 2, 3], [10, 20, 30] and [100, 200, 300], rank 1 returns [10, 222, 30].
        `_all_gather` then overwrites the other two slices.
        """
        mesh = self._mesh
        totals = {index: flat(term) for index, term in terms.items()}

        # A fixed order of additions makes the last bits independent of which message arrives first.
        sums: dict[int, Tensor] = {}
        for rank in range(mesh.size):
            if rank == mesh.rank:
                slices = {index: total.tensor_split(mesh.size)[rank] for index, total in totals.items()}
            else:
                slices = self._receive_slices(rank, passes)
            common = [index for index in slices if index in sums]
            if common:
                foreach_add_([sums[index] for index in common], [slices[index] for index in common])
            sums = slices | sums  # A leaf that has no sum yet starts it with this slice.

        for index, summed_slice in sums.items():
            if index not in totals:  # Only other ranks have a term.
                totals[index] = summed_slice.new_empty(self._leaves[index].numel())
            totals[index].tensor_split(mesh.size)[mesh.rank].copy_(summed_slice)
        return totals

    def _receive_slices(self, peer: int, passes: int) -> dict[int, Tensor]:
        """Wait for all of a peer's buckets, and return this rank's slice of each of its final terms."""
        latest: dict[int, Tensor] = {}
        for bucket in self._receive(peer, passes):
            latest.update(bucket)
        return self._only_final_leaves(peer, latest)

    def _all_gather(self, totals: dict[int, Tensor]) -> dict[int, Tensor]:
        """Send this rank's slices of the flat sums to all, and fill in those of the others."""
        mesh = self._mesh
        topic = f"the summed {self._topic}"
        slices = {index: total.tensor_split(mesh.size) for index, total in totals.items()}
        own = {index: each[mesh.rank] for index, each in slices.items()}
        for bucket in self._buckets(own):
            payload = self.coder.pack(bucket, mesh.rank)
            for peer in mesh.peers:
                mesh.post(peer, topic, payload)
        self.coder.round_as_sent(own, mesh.rank)  # With compression, this rank must keep the values that its peers get.

        # Every rank has the same leaves by now, so no manifest is needed to tell when a peer's slices are complete.
        for peer in mesh.peers:
            missing = dict(slices)
            while missing:
                bucket = unpack(mesh.take(peer, topic), self._leaves)
                for index, values in bucket.items():
                    leaf_slices = missing.pop(index)
                    leaf_slices[peer].copy_(values)
        return totals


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
