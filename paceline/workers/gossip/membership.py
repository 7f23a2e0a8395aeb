"""Rebuild a worker's gossip links when workers fail or join, and average all models at the end."""

from collections.abc import Sequence

import torch

from paceline.client.connection import Client
from paceline.codecs import parse
from paceline.job import Job
from paceline.links import transport
from paceline.links.collectives.gossip_graphs import Graph
from paceline.model.replica.cpu import Replica
from paceline.policies import BSP
from paceline.protocol import messages as m
from paceline.sums.group import GroupBroken
from paceline.utils.log import notice
from paceline.workers.gossip.asynchronous import PairwiseGossip
from paceline.workers.gossip.flat_weights import FlatWeights
from paceline.workers.gossip.neighbour_copies import NeighbourCopies
from paceline.workers.gossip.synchronous import SynchronousGossip
from paceline.workers.groups.native.group import NativeGroup
from paceline.workers.groups.native.peer_links import PeerEndpoint
from paceline.workers.groups.regrouping import Regrouper
from paceline.workers.groups.state_broadcast import broadcast_state, differing


class GossipMembership:
    """A worker's current gossip group. Peers connect to `address`. `neighbours` is None once the run has ended."""

    def __init__(
        self, job: Job, client: Client, graph: Graph, replica: Replica, optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self.generation = -1
        self.neighbours: SynchronousGossip | PairwiseGossip | None = None
        self.weights = FlatWeights(replica)
        self._codec = parse(job.codec)
        self._kind = SynchronousGossip if job.when == BSP() else PairwiseGossip
        self._client = client
        self._graph = graph
        self._replica = replica
        self._optimizers = optimizers
        self._regrouper = Regrouper(client)
        self._group: NativeGroup | None = None
        address = transport.network_address(client.own_host, 0, job.tls)
        self._endpoint = PeerEndpoint(address, client.token, client.router)
        self.address = self._endpoint.address

    @property
    def weight(self) -> float:
        """This worker's push-sum weight. The mean over all workers is 1."""
        return 1.0 if self.neighbours is None else self.neighbours.weight

    def join(self, group: m.Group | None) -> None:
        """Switch to a new group, in which existing members keep their models. None means that the run has ended."""
        while group is not None:
            self.leave()
            self.generation = group.generation
            try:
                if group.new:
                    self._sync_new_members(group)
                index = [member.rank for member in group.members].index(self._client.rank)
                self.neighbours = self._kind(
                    self._endpoint,
                    2 * group.generation + 1,
                    index,
                    group.members,
                    self._graph,
                    NeighbourCopies(
                        self._codec, self.weights, is_common=len({group.source, *group.new}) == len(group.members)
                    ),
                )
                if self._client.is_group_stale:  # an abort may have arrived before these links existed
                    raise GroupBroken("the membership has changed again")
                return
            except GroupBroken:
                group = self._next_group()

    def _sync_new_members(self, group: m.Group) -> None:
        ranks = (group.source, *group.new)
        if self._client.rank in ranks:
            joined = self.open(group, ranks)
            broadcast_state(joined, 0, self._replica, self._optimizers, buffers=True)
            joined.close()
        if self._client.rank in group.new:
            self._client.send(m.WeightsDigest("", group.generation))

    def open(self, group: m.Group, ranks: Sequence[int]) -> NativeGroup:
        """Create an all-reduce group of these ranks."""
        members = {member.rank: member for member in group.members}
        index = ranks.index(self._client.rank)
        self._group = NativeGroup(self._endpoint, 2 * group.generation, index, [members[rank] for rank in ranks])
        return self._group

    def regroup(self) -> None:
        """Join the next group, if any, after the current one broke."""
        self.join(self._next_group())

    def _next_group(self) -> m.Group | None:
        self.leave()
        answer = self._regrouper.next_group(self.generation, self.address, m.Goodbye)
        if isinstance(answer, m.Goodbye):
            self._client.protocol.deliver(answer)
            return None
        group: m.Group = answer
        return group

    @torch.no_grad()
    def average(self, group: m.Group, steps: int) -> None:
        """Set every model to the global average, with the counters of the member that has made the most `steps`."""
        joined = self.open(group, [member.rank for member in group.members])
        metadata = torch.zeros(2, joined.size, dtype=torch.float64, device="cpu")
        metadata[:, joined.rank] = torch.tensor([self.weight, steps], dtype=torch.float64, device="cpu")
        try:
            if self.neighbours is not None:
                self.neighbours.wait()
            joined.begin(metadata)
            joined.finish()  # a barrier: no gossip message is in flight after it
            if self.neighbours is not None:
                self.neighbours.refresh()
            equal = self._equal_buffers(joined)
            self._warn_if_masks_differ(equal)
            weights = FlatWeights(self._replica, skip=equal)
            values = weights.read()
            for part in weights.split_by_dtype(values):
                joined.begin(part.mul_(self.weight / float(metadata[0].sum())))
            joined.finish()
            for count in weights.counters():
                joined.broadcast(count, int(metadata[1].argmax()))
            weights.write(values)
        except GroupBroken:
            notice("a worker failed during the final averaging, so the saved model is a single worker's")
        joined.close()

    def _equal_buffers(self, joined: NativeGroup) -> set[int]:
        """Return the indices of the buffers that all members hold alike, which need no averaging."""
        chunks = [chunk for chunk in self._replica.layout.chunks if chunk.kind == "buffer"]
        verdicts = zip(chunks, differing(joined, 0, self._replica, chunks) if chunks else (), strict=True)
        return {part.tensor for chunk, differs in verdicts if not differs for part in chunk.slices}

    def _warn_if_masks_differ(self, equal: set[int]) -> None:
        """Gossip never mixes a boolean mask, so only the final averaging can show that the workers' masks differ."""
        for index, buffer in enumerate(self._replica.spec.buffers):
            if index not in equal and buffer.name.endswith("mask") and buffer.dtype == "bool":
                notice(
                    f"the workers have chosen different values for {buffer.name}, and the saved model has only one "
                    "worker's mask. Under gossip, prune before prepare()"
                )

    def record_success(self) -> None:
        """Reset the count of consecutive broken groups."""
        self._regrouper.failures = 0

    def abort(self) -> None:
        """Abort all operations with peers. Thread-safe."""
        for links in (self._group, self.neighbours):
            if links is not None:
                links.abort()

    def leave(self) -> None:
        """Close the links of the current group."""
        for links in (self._group, self.neighbours):
            if links is not None:
                links.close()
        self._group = self.neighbours = None

    def close(self) -> None:
        """Leave the group and stop listening."""
        self.leave()
        self._endpoint.close()
