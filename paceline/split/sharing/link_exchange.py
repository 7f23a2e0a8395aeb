"""Take the sums of `paceline.sums` over the machines' links: among all machines alike, or host by host."""

from collections.abc import Collection, Mapping

import msgspec
import torch
from torch import Tensor

from paceline.split.link_mesh import LinkMesh
from paceline.split.sharing.link_peers import LinkPeers, Manifest
from paceline.sums.compression import Compression
from paceline.sums.host_sum import HostSum
from paceline.sums.hosts import Hosts
from paceline.sums.peer_sum import PeerSum
from paceline.sums.peers import Tensors
from paceline.sums.schedule import BucketSchedule, assign_small_leaves, slice_count


class PeerExchange:
    """Takes one `PeerSum` after the other. Call `begin`, `send_early` at will, `send_rest`, `finish` and `discard`.

    Attributes:
        peers: The transport.
        sum: The current sum.
    """

    def __init__(self, peers: LinkPeers) -> None:
        self.peers = peers
        self.sum = PeerSum(peers, {})

    def begin(
        self,
        leaves: Mapping[int, Tensor],
        first_leaves: Mapping[int, Tensor],
        compression: Compression | None,
        slow_ranks: Collection[int],
    ) -> None:
        """Start a sum.

        Args:
            leaves: All leaves. The caller adds to this mapping during the sum.
            first_leaves: Those that are known now, among which the small ones are assigned to ranks.
            compression: The codec and its error feedback, unless the sum is exact.
            slow_ranks: The ranks whose links should carry as little as possible.
        """
        self.peers.leaves = leaves
        adders = assign_small_leaves(first_leaves, self.peers.size, slow_ranks)
        self.sum = PeerSum(self.peers, leaves, compression, adders=adders)

    def send_early(self, bucket: Tensors) -> None:
        """Send terms of one format ahead of the manifest."""
        self.sum.send(bucket)
        self.peers.early_buckets += 1
        self.add_arrived()

    def add_arrived(self) -> bool:
        """Send the sums whose terms are all here. Return False if the ranks swap whole terms, and send no sums."""
        if slice_count(self.peers.size) == 1:
            return False
        with torch.no_grad():
            arrived = self.peers.take_arrived()
            self.sum.add_arrived(self.peers.held, arrived)
        return True

    def send_rest(self, unsent: Tensors, manifest: Manifest) -> None:
        """Send the manifest, and then the final terms that `send_early` has not sent."""
        buckets = self.sum.buckets(unsent)
        self.peers.send_manifest(manifest, len(buckets))
        for bucket in buckets:
            self.sum.send(bucket)
        self.peers.meter.end_terms()

    def finish(self, terms: Tensors) -> Tensors:
        """Wait for the peers, and return the dense sums. This rank's final `terms` may be overwritten."""
        while self.add_arrived() and self.peers.wait_for_terms():
            pass
        self.sum.reduce({index: term.detach().to_dense() for index, term in terms.items()})
        return self.sum.gather()

    def discard(self) -> None:
        """Forget the current sum, because it is finished or no longer wanted."""
        self.sum = PeerSum(self.peers, {})  # The old one holds tensors.
        self.peers.forget_sum()


class HostExchange(PeerExchange):
    """Takes each sum in the three stages of `Hosts`, so that one copy of the gradients leaves each host.

    A host's term leaves during the backward pass, once its rail's rank finds all of the host's terms of that leaf. The
    `peers`, which are all machines, get only the manifest. The inherited `sum` serves only to form exact buckets.
    """

    _host_sum: HostSum
    _schedule: BucketSchedule
    """Decides where the buckets for the other hosts end."""
    _manifest: Manifest

    def __init__(self, mesh: LinkMesh, peers: LinkPeers, hosts: Hosts) -> None:
        super().__init__(peers)
        self._hosts = hosts
        self._rail_ranks = hosts.rail_ranks(mesh.rank)
        # What a discarded sum has left on these topics must not reach the sums of fewer machines.
        topic = f"{peers.topic} of {mesh.size} machines"
        self._local = LinkPeers(mesh, f"{topic} within a host", hosts.local_ranks(mesh.rank))
        # A rank without a rail sums no leaves, and does so alone.
        rail_peers = LinkPeers(mesh, f"{topic} between hosts", self._rail_ranks or [mesh.rank])
        rail_peers.meter = peers.meter  # It measures only the links between hosts.
        self._between = PeerExchange(rail_peers)
        self._unsent: Tensors = {}
        """The host's terms that wait for the end of their bucket."""

    def begin(
        self,
        leaves: Mapping[int, Tensor],
        first_leaves: Mapping[int, Tensor],
        compression: Compression | None,
        slow_ranks: Collection[int],
    ) -> None:
        hosts = self._hosts
        self._local.leaves = leaves
        self._host_sum = HostSum(self._local, hosts.rail_of)
        rail = {index: leaf for index, leaf in first_leaves.items() if hosts.rail_of(index) == self._local.rank}
        slow_hosts = [host for host, rank in enumerate(self._rail_ranks) if rank in slow_ranks]
        self._between.begin(leaves, rail, compression, slow_hosts)
        self._schedule = self._between.sum.schedule(rail.values())

    def send_early(self, bucket: Tensors) -> None:
        self._send_locally(bucket)
        self._local.early_buckets += 1
        self.add_arrived()

    def _send_locally(self, bucket: Tensors) -> None:
        self.peers.meter.begin_terms()
        self._between.sum.keep_exact(index for index, term in bucket.items() if term.is_sparse)
        self._host_sum.send(bucket)

    @torch.no_grad()
    def add_arrived(self) -> bool:
        """Pass the host's terms that have become complete on to the other hosts."""
        arrived = self._local.take_arrived()
        for index, term in self._host_sum.add_arrived(self._local.held, arrived).items():
            self._unsent[index] = term
            if self._schedule.ends_bucket(term):
                for bucket in self._between.sum.split_by_format(self._unsent):
                    self._between.send_early(bucket)
                self._unsent = {}
        return True

    def send_rest(self, unsent: Tensors, manifest: Manifest) -> None:
        self._manifest = msgspec.structs.replace(manifest, samples={})
        buckets = self.sum.buckets(unsent)
        self.peers.meter.begin_terms()
        self.peers.send_manifest(manifest, 0)
        self._local.send_manifest(self._manifest, len(buckets))
        for bucket in buckets:
            self._send_locally(bucket)
        self.add_arrived()

    @torch.no_grad()
    def finish(self, terms: Tensors) -> Tensors:
        if self.peers.size == 1:  # The leader has dismissed the others during this sum.
            return super().finish(terms)
        while self.add_arrived() and self._local.wait_for_terms():
            pass
        early, late = self._host_sum.reduce(self._manifest.sparse)
        host_terms = early | late

        sparse = self._host_sum.sparse
        dense = host_terms.keys() - sparse
        self._between.sum.keep_exact(sparse)
        manifest = msgspec.structs.replace(self._manifest, dense=list(dense), sparse=list(sparse))
        self._between.send_rest(self._unsent | late, manifest)
        rail_totals = self._between.finish(host_terms)

        totals = self._host_sum.hand_out(self.sum.buckets(rail_totals))
        self.peers.wait_for_manifests()
        return totals

    def discard(self) -> None:
        super().discard()
        self._local.forget_sum()
        self._between.discard()
        self._host_sum = HostSum(self._local, self._hosts.rail_of)
        self._unsent = {}
