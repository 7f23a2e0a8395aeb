"""Asynchronous gossip: after a step, a worker averages its weights with one neighbour's without waiting."""

from collections.abc import Sequence
from random import Random

import torch
from torch import Tensor

from paceline.errors import FrameError
from paceline.links import transport
from paceline.links.collectives.gossip_graphs import Graph
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.protocol import messages as m
from paceline.workers.gossip.neighbour_copies import NeighbourCopies
from paceline.workers.groups.native.group import TIMEOUT_S
from paceline.workers.groups.native.peer_links import GossipReply, GossipWeights, Message, PeerEndpoint, PeerLinks


class PairwiseGossip:
    """Pairwise averaging within one generation of members (AD-PSGD: Lian et al. 2018, arXiv 1710.06952).

    A member replies in the background with the weights from its last step. Both partners move halfway towards each
    other, which preserves the mean. The move is applied to the model after its next step. A member that awaits a reply
    declines other requests.
    """

    def __init__(
        self,
        endpoint: PeerEndpoint,
        generation: int,
        position: int,
        members: Sequence[m.GroupMember],
        graph: Graph,
        copies: NeighbourCopies,
    ) -> None:
        self.done = 0
        self.weight = 1.0
        self._weights = copies.weights
        self._copies = copies
        self._pool = transport.BufferPool()
        self._choice = Random(f"{generation} {position}")
        self._published = copies.weights.read()
        """The weights that peers receive: the model after its last step, plus `_pending_delta`."""
        self._pending_delta: list[Tensor] | None = None
        """The effect of averaging that has not been applied to the model yet."""
        self._partner: int | None = None
        self._sent = self._published
        """This member's weights as the partner decodes them."""
        neighbours = graph.neighbours([member.rank for member in members], position)
        self._peers = PeerLinks(endpoint, generation, position, members, neighbours, TIMEOUT_S)
        self._peers.connect(self)

    def mix(self) -> None:
        """Apply the pending delta, and send a request to a random neighbour. Raises GroupBroken."""
        self._peers.check(0)
        self._peers.loop.call(self._request)
        self.done += 1

    def wait(self) -> None:
        """Wait for an outstanding reply. Raises GroupBroken."""
        self._peers.loop.drive(lambda: self._partner is None or self._peers.is_broken(0))
        self._peers.check(0)

    def refresh(self) -> None:
        """Apply the pending delta to the model."""
        self._peers.loop.call(self._apply_delta)

    def abort(self) -> None:
        """Close all links. Thread-safe."""
        self._peers.abort("the membership has changed")

    close = abort

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _apply_delta(self) -> None:
        self._published = self._weights.read()
        if self._pending_delta is not None:
            for part, delta in zip(self._weights.split_by_dtype(self._published), self._pending_delta, strict=True):
                part += delta
            self._weights.write(self._published)
            self._pending_delta = None

    def _request(self) -> None:
        self._apply_delta()
        if self._partner is None and self._peers.links:
            self._partner = self._choice.choice(sorted(self._peers.links))
            self._send(self._partner, GossipWeights(self.done))

    def _send(self, index: int, message: Message) -> None:
        payload, self._sent = self._copies.encode(index, self._published)
        self._peers.links[index].send(message, (as_bytes(payload),))

    def _decode(self, index: int, payload: memoryview) -> Tensor:
        if payload.nbytes not in self._copies.sizes:
            raise FrameError(f"received {payload.nbytes} bytes of weights, expected {self._weights.nbytes}")
        return self._copies.decode(index, from_bytes(payload, torch.uint8, (payload.nbytes,)))

    def _average_with(self, theirs: Tensor) -> None:
        """Move by half the difference between the peer's weights and those sent to it."""
        deltas = [
            (b - a) / 2
            for a, b in zip(self._weights.split_by_dtype(self._sent), self._weights.split_by_dtype(theirs), strict=True)
        ]
        published = self._published.clone()  # the old buffer may still be in a send queue
        for part, delta in zip(self._weights.split_by_dtype(published), deltas, strict=True):
            part += delta
        self._published = published
        self._pending_delta = (
            deltas if self._pending_delta is None else [a + b for a, b in zip(self._pending_delta, deltas, strict=True)]
        )

    def on_connected(self, index: int) -> None:
        """The next request finds the new link by itself."""

    def on_message(self, index: int, message: Message, payload: memoryview | None) -> None:
        values = None if payload is None else self._decode(index, payload)
        match message:
            case GossipWeights() if values is not None and self._partner in (index, None):
                if self._partner is None:  # otherwise the requests crossed, and each answers the other
                    self._send(index, GossipReply())
                self._partner = None
                self._average_with(values)
            case GossipWeights():
                self._peers.links[index].send(GossipReply())
            case GossipReply():
                self._partner = None
                if values is not None:
                    self._average_with(values)
            case _:
                raise FrameError(f"unexpected {type(message).__name__} in pairwise gossip")

    def allocate(self, index: int, message: Message, nbytes: int) -> memoryview:
        return self._pool.take(nbytes)
