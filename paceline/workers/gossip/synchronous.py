"""Synchronous gossip: in each round, a worker waits for its neighbours' weights and averages them with its own."""

from collections.abc import Callable, Mapping, Sequence, Set
from functools import lru_cache

import torch
from torch import Tensor

from paceline.errors import AddressError, FrameError
from paceline.links import transport
from paceline.links.collectives.gossip_graphs import Graph, Mixing
from paceline.links.transport import shared_memory
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.protocol import messages as m
from paceline.sums.group import GroupBroken
from paceline.workers.gossip.neighbour_copies import NeighbourCopies
from paceline.workers.groups.native.group import TIMEOUT_S
from paceline.workers.groups.native.peer_links import Ack, GossipWeights, Message, PeerEndpoint, PeerLinks
from paceline.workers.groups.native.shared_buffers import SharedBuffers


class SynchronousGossip:
    """Gossip rounds within one generation of members. `done` counts the completed rounds.

    On a directed graph, each model is sent and averaged with a push-sum `weight`, whose mean is 1 (Kempe, Dobra and
    Gehrke 2003; Assran et al. 2019, arXiv 1811.10792). Members on the same host use shared memory.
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
        self._index = position
        self._weights = copies.weights
        self._copies = copies
        self._is_one_way = graph.is_one_way
        self._pool = transport.BufferPool()
        self._buffers = SharedBuffers()
        self._mine: Tensor | None = None
        self._sent: dict[int, Tensor] = {}
        """This member's weights as each neighbour decodes them."""
        self._free: list[Tensor] = []
        self._in_flight: dict[int, tuple[Tensor, set[int]]] = {}
        """By round, the sent buffer and the neighbours that have not acknowledged it."""
        self._received: dict[tuple[int, int], tuple[GossipWeights, memoryview | None]] = {}
        ranks = [member.rank for member in members]
        self._mixing: Callable[[int], Mixing] = lru_cache(64)(lambda step: graph.mixing(step, ranks))
        host = members[position].host if shared_memory.is_available() and not copies.is_compressed else ""
        neighbours = graph.neighbours(ranks, position)
        self._same_host = {other for other in neighbours if host and members[other].host == host}
        self._peers = PeerLinks(endpoint, generation, position, members, neighbours, TIMEOUT_S)
        self._peers.connect(self)

    @property
    def has_begun(self) -> bool:
        """Whether this round's weights have been sent."""
        return self._mine is not None

    def begin(self) -> None:
        """Send this round's weights. Raises GroupBroken."""
        rows = self._mixing(self.done)
        if receivers := {other for other, row in enumerate(rows) if self._index in row} - {self._index}:
            mine = self._weights.read(self._free.pop() if self._free else self._new_buffer())
            self._wait_until(lambda: self._peers.links.keys() >= receivers)
            encoded = {
                receiver: (mine, mine) if receiver in self._same_host else self._copies.encode(receiver, mine)
                for receiver in receivers
            }
            self._sent = {receiver: values for receiver, (_, values) in encoded.items()}
            self._peers.loop.call(self._send, mine, {receiver: payload for receiver, (payload, _) in encoded.items()})
            self._mine = mine

    def mix(self) -> None:
        """Complete the next round. Raises GroupBroken, leaving the model unchanged."""
        if self._mine is None:
            self.begin()
        row = self._mixing(self.done)[self._index]
        position = self._index
        now = self.done
        if self._mine is not None:
            senders = row.keys() - {position}
            self._wait_until(lambda: all((now, sender) in self._received for sender in senders))
            received = {sender: self._received.pop((now, sender)) for sender in senders}
            values = {sender: self._read(*each) for sender, each in received.items()}
            weights = {position: self.weight} | {sender: message.weight for sender, (message, _) in received.items()}
            if self._is_one_way:
                self.weight = sum(share * weights[other] for other, share in row.items())
            if self._copies.is_compressed:
                terms = [(1.0, self._mine)]
                for sender, payload in values.items():
                    terms += (row[sender], self._copies.decode(sender, payload)), (-row[sender], self._sent[sender])
                self._weights.mix(terms)
            else:
                values |= {sender: self._copies.decode(sender, values[sender]) for sender in senders - self._same_host}
                values[position] = self._mine
                self._weights.mix([(row[other] * weights[other] / self.weight, values[other]) for other in row])
            self._peers.loop.call(self._acknowledge, senders)
            self._mine = None
        self.done += 1

    def _read(self, message: GossipWeights, payload: memoryview | None) -> Tensor:
        """Return a neighbour's bytes from the payload or from shared memory."""
        if payload is not None:
            return from_bytes(payload, torch.uint8, (payload.nbytes,))
        try:
            return self._buffers.read(message.note, torch.uint8)
        except AddressError as error:  # the peer has regrouped or exited
            raise GroupBroken(str(error)) from None

    def _new_buffer(self) -> Tensor:
        nbytes = self._weights.nbytes
        return (
            self._buffers.empty(nbytes, torch.uint8)
            if self._same_host
            else torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        )

    def wait(self) -> None:
        """No reply is outstanding between rounds."""

    def refresh(self) -> None:
        """`mix` has already updated the model."""

    def abort(self) -> None:
        """Raise GroupBroken in this member's waits and in its neighbours'. Thread-safe."""
        self._peers.abort("the membership has changed")

    def close(self) -> None:
        self.abort()
        self._buffers.close()

    def _wait_until(self, is_ready: Callable[[], bool]) -> None:
        self._peers.loop.drive(lambda: is_ready() or self._peers.is_broken(0))
        if not is_ready():
            self._peers.check(0)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _send(self, mine: Tensor, payloads: Mapping[int, Tensor]) -> None:
        self._in_flight[self.done] = mine, set(payloads)
        for receiver, payload in payloads.items():
            if receiver in self._same_host:
                self._peers.links[receiver].send(GossipWeights(self.done, self.weight, self._buffers.handle(mine)))
            else:
                self._peers.links[receiver].send(GossipWeights(self.done, self.weight), (as_bytes(payload),))

    def _acknowledge(self, senders: Set[int]) -> None:
        for sender in senders:
            self._peers.links[sender].send(Ack(self.done))

    def on_connected(self, index: int) -> None:
        """`begin` polls for the links that it needs."""

    def on_message(self, index: int, message: Message, payload: memoryview | None) -> None:
        match message:
            case GossipWeights(round_) if message.note or (
                payload is not None and payload.nbytes in self._copies.sizes
            ):
                self._received[round_, index] = message, payload
            case Ack(round_) if round_ in self._in_flight:
                memory, readers = self._in_flight[round_]
                readers.discard(index)
                if not readers:
                    del self._in_flight[round_]
                    self._free += [] if self._copies.is_compressed else [memory]
            case _:
                raise FrameError(f"unexpected {message} in a gossip round")

    def allocate(self, index: int, message: Message, nbytes: int) -> memoryview:
        return self._pool.take(nbytes)
