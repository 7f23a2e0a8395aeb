"""Pipelined all-reduce between hosts: the event loop runs a schedule and forwards chunks as they arrive."""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from paceline.costs.units import Bytes
from paceline.errors import AddressError
from paceline.links.collectives import Move, Rounds, Tree, pick, widths
from paceline.links.collectives.chunk_dependencies import Transfer, transfers_by_peer
from paceline.links.transport import BufferPool
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.workers.groups.native.peer_links import Ack, Message, PeerLinks, SumChunk
from paceline.workers.groups.native.shared_buffers import SharedBuffers
from paceline.workers.groups.native.shared_memory_allreduce import WIDER

MIN_BYTES = 64 << 10
MAX_BYTES = 4 << 20
"""Bounds on the message size. A move is split in four for pipelining, but each message wakes a process."""

Received = tuple[SumChunk, memoryview | None]


@dataclass(slots=True, eq=False)
class PendingSum:
    """A sum in flight. `memory` is the bytes of `values`, and `readers` are local peers that may still read it."""

    values: Tensor
    memory: memoryview
    outgoing: dict[int, deque[Transfer]]
    incoming: dict[int, deque[Transfer]]
    readers: set[int]

    def bytes_of(self, part: SumChunk) -> memoryview:
        width = self.values.itemsize
        return self.memory[part.start * width : part.stop * width]

    def segment(self, move: Move) -> int:
        """How many elements of a move to send at a time."""
        width = self.values.itemsize
        return max(1, min(max((move.stop - move.start) // 4, MIN_BYTES // width), MAX_BYTES // width))

    @property
    def is_done(self) -> bool:
        return not (self.readers or any(self.incoming.values()) or any(self.outgoing.values()))


class SocketAllReduce:
    """Sums among members with the topology `tree`. Members on the same host exchange shared-memory handles."""

    def __init__(self, peers: PeerLinks, size: int, tree: Tree, near: Collection[int]) -> None:
        self.size = size
        self.begun = 0
        self._peers = peers
        self._tree = tree
        self._same_host = near
        self._buffers = SharedBuffers()
        self._pool = BufferPool()
        self._sums: dict[int, PendingSum] = {}
        self._received: dict[tuple[int, int], deque[Received]] = {}
        self._staged: list[tuple[Tensor, Tensor]] = []
        self._plan = lru_cache(1024)(self._find_plan)

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self._buffers.empty(numel, dtype) if self._same_host else torch.empty(numel, dtype=dtype, device="cpu")

    def begin(self, values: Tensor) -> None:
        self._peers.check(self.begun + 1)
        staged = self._stage(values)
        try:
            self._peers.loop.call(self._start, staged)
        except AddressError as error:  # a handle that a local peer sent earlier cannot be mapped
            self._peers.abort(str(error))
            raise

    def _stage(self, values: Tensor) -> Tensor:
        """Return the tensor flat, copying it if it needs a wider dtype, host memory or shared memory."""
        dtype = WIDER.get(values.dtype, values.dtype) if self.size > 2 else values.dtype
        is_ready = values.is_cpu and values.is_contiguous() and dtype == values.dtype
        if is_ready and (not self._same_host or self._buffers.handle(values)):
            return values.as_strided((values.numel(),), (1,))  # `view` may keep other strides of a single element
        buffer = (
            self._buffers.borrow(values.numel(), dtype)
            if self._same_host
            else torch.empty(values.numel(), dtype=dtype, device="cpu")
        )
        self._staged.append((values, buffer.view(values.shape).copy_(values)))
        return buffer

    def finish(self) -> None:
        self._peers.loop.drive(lambda: self.is_finished() or self._peers.is_broken(self.begun))
        if not self.is_finished():
            self._peers.check(self.begun)
        for values, buffer in self._staged:
            values.copy_(buffer)
        self._staged.clear()
        self._buffers.release_borrowed()

    def is_finished(self) -> bool:
        """Return whether all started sums are complete and all send queues are empty."""
        return not self.begun or (
            not self._sums
            and self._peers.is_complete
            and not any(link.pending_bytes for link in self._peers.links.values())
        )

    def close(self) -> None:
        self._plan.cache_clear()
        for box in (self._sums, self._received, self._staged):
            box.clear()
        self._buffers.close()

    def _find_plan(self, numel: int, nbytes: int) -> Rounds:
        return pick(widths(self._tree), Bytes(nbytes)).rounds(self._tree, self._peers.index, 0, numel)

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def _start(self, values: Tensor) -> None:
        outgoing, incoming = transfers_by_peer(self._plan(values.numel(), values.nbytes))
        self._sums[self.begun] = total = PendingSum(
            values,
            as_bytes(values),
            {peer: deque(moves) for peer, moves in outgoing.items()},
            {peer: deque(moves) for peer, moves in incoming.items()},
            {peer for peer in outgoing if peer in self._same_host},
        )
        self.begun += 1
        self._advance(self.begun - 1, total)

    def on_connected(self, index: int) -> None:
        for number, total in list(self._sums.items()):
            self._advance(number, total)

    def on_message(self, index: int, message: Message, payload: memoryview | None) -> None:
        if isinstance(message, SumChunk):
            self._received.setdefault((message.operation, index), deque()).append((message, payload))
        elif isinstance(message, Ack):
            self._sums[message.operation].readers.discard(index)
        if isinstance(message, SumChunk | Ack) and (total := self._sums.get(message.operation)) is not None:
            self._advance(message.operation, total)

    def allocate(self, index: int, message: Message, nbytes: int) -> memoryview:
        """Receive finished sums directly into the tensor, whose partial values are no longer needed."""
        if isinstance(message, SumChunk) and (total := self._sums.get(message.operation)) is not None:
            moves = total.incoming.get(index)
            if moves and moves[0].kind == "copy":
                return total.bytes_of(message)
        return self._pool.take(nbytes)

    def _advance(self, number: int, total: PendingSum) -> None:
        """Apply the received chunks, then send those that have become ready."""
        while any(self._receive(number, total, index) for index in total.incoming):
            pass
        for index in total.outgoing:
            self._send(number, total, index)
        if total.is_done:
            del self._sums[number]

    def _receive(self, number: int, total: PendingSum, index: int) -> bool:
        """Apply a peer's received chunks in order. Return whether any could be applied."""
        moves = total.incoming[index]
        received = self._received.get((number, index))
        if not moves or not received:
            return False
        has_moved = False
        while moves and received and received[0][0].stop <= moves[0].ready:
            part, payload = received.popleft()
            target = total.values[part.start : part.stop]
            if payload is None:
                source = self._buffers.read(part.note, target.dtype)
            else:
                source = from_bytes(payload, target.dtype, target.shape)
            if moves[0].kind == "add":
                target += source
            elif source.data_ptr() != target.data_ptr():
                target.copy_(source)
            moves[0].done = part.stop
            has_moved = True
            if moves[0].is_complete:
                moves.popleft()
        if not moves:
            del self._received[number, index]
            if index in self._same_host:
                self._peers.links[index].send(Ack(number))
        return has_moved

    def _send(self, number: int, total: PendingSum, index: int) -> None:
        link = self._peers.links.get(index)
        moves = total.outgoing[index]
        while link is not None and moves and (ready := moves[0].ready - moves[0].done):
            start = moves[0].done
            stop = moves[0].done + min(ready, total.segment(moves[0].move))
            if index in self._same_host:
                link.send(SumChunk(number, start, stop, self._buffers.handle(total.values[start:stop])))
            else:
                link.send(part := SumChunk(number, start, stop), (total.bytes_of(part),))
            moves[0].done = stop
            if moves[0].is_complete:
                moves.popleft()
