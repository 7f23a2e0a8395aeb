"""The server's side of an all-reduce that passes through the servers (see `workers/groups/relayed.py`)."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from paceline.errors import FrameError
from paceline.links.transport import BufferPool, Link
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member
from paceline.run.server.peer_state import Peer

if TYPE_CHECKING:  # A server that only coordinates does not import PyTorch.
    from torch import Tensor


class Relay:
    """Adds the members' chunks in rank order, so that sums are reproducible, and forwards broadcasts."""

    def __init__(self, links: Mapping[Member, Link]) -> None:
        self._links = links
        self._pool = BufferPool()
        self._chunks: dict[m.Relay, dict[tuple[int, int], Tensor]] = {}

    def allocate(self, nbytes: int) -> memoryview:
        """Return a buffer for a chunk. Raises FrameError if the chunk is too large."""
        if nbytes > m.CHUNK_BYTES:
            raise FrameError(f"a chunk has {nbytes} bytes, and at most {m.CHUNK_BYTES} are allowed")
        return self._pool.take(nbytes)

    def receive(self, peer: Peer, message: m.Relay, payload: memoryview) -> None:
        """Handle a member's chunk. Raises FrameError if it is empty or its sender is not a member."""
        from paceline.model.tensor_bytes import as_bytes, dtype_of, from_bytes

        sender = peer.member[1], peer.incarnation
        if sender not in message.members or not payload.nbytes:
            raise FrameError(f"worker {sender[0]} relays {payload.nbytes} bytes to the group {message.members}")
        if not message.is_sum:
            self._send(message, (member for member in message.members if member != sender), payload)
            return
        dtype = dtype_of(message.dtype)
        chunks = self._chunks.setdefault(message, {})
        chunks[sender] = from_bytes(payload, dtype, [payload.nbytes // dtype.itemsize])
        if len(chunks) < len(message.members):
            return
        del self._chunks[message]
        total, *others = (chunks[member] for member in message.members)
        for chunk in others:
            total.add_(chunk)
        self._send(message, message.members, as_bytes(total))
        for old in [old for old in self._chunks if old.generation < message.generation]:
            del self._chunks[old]  # a member failed during that sum

    def _send(self, message: m.Relay, members: Iterable[tuple[int, int]], payload: memoryview) -> None:
        for rank, incarnation in members:
            link = self._links.get(("worker", rank))
            if link is not None and link.peer.incarnation == incarnation:
                lanes = link.peer.lanes
                result = m.Relayed(message.generation, message.number)
                lanes[message.number % len(lanes)].send(result, [payload], message.number)
