"""All-reduce in shared memory, reading and writing each element once per member.

Each member sums its share of the elements over all members' buffers in rank order, and writes the sum to them all.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

import torch
from torch import Tensor

from paceline.errors import FrameError
from paceline.links.transport import Segment
from paceline.workers.groups.native.peer_links import BoardLocation, Message, PeerLinks
from paceline.workers.groups.native.progress_board import CACHE_LINE_BYTES, SLOTS, SMALL_BYTES, ProgressBoard, wait
from paceline.workers.groups.native.shared_buffers import SharedBuffers, attach

CHUNK_BYTES = 128 << 10
"""Small enough that every member's chunk is still in the CPU cache when the sum is written back."""

WIDER = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
"""Sums of more than two half-precision terms accumulate in these dtypes and are rounded once."""


def add_up(parts: Sequence[Tensor], total: Tensor) -> None:
    """Sum `parts` in order into `total`, which may be the first of them.

    >>> add_up([torch.tensor([1]), torch.tensor([2]), torch.tensor([3])], total := torch.tensor([0]))
    >>> total
    tensor([6])
    """
    wide = WIDER.get(total.dtype) if len(parts) > 2 else None
    if len(parts) == 1:
        total.copy_(parts[0])
    elif wide is None:
        torch.add(parts[0], parts[1], out=total)
        for part in parts[2:]:
            total += part
    else:
        exact = parts[0].to(wide)
        for part in parts[1:]:
            exact += part
        total.copy_(exact)


class SharedMemoryAllReduce:
    """Sums among members on one host. Member 0 owns the progress board, and the links to it detect failures."""

    def __init__(self, peers: PeerLinks, size: int) -> None:
        self.size = size
        self.begun = 0
        self._peers = peers
        self._rank = peers.index
        self._segment = Segment.create(ProgressBoard.nbytes(size)) if peers.index == 0 else None
        self._board: ProgressBoard | None = None
        self._buffers = SharedBuffers()
        self._ended = self._slot_limit = self._last_in_place = 0
        self._work: deque[Callable[[], object]] = deque()
        self._staged: list[tuple[Tensor, Tensor]] = []
        self._small = lru_cache(4096)(self._find_small)
        self._share = lru_cache(1024)(self._find_share)

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self._buffers.empty(numel, dtype)

    def begin(self, values: Tensor) -> None:
        if values.is_cpu and values.nbytes <= SMALL_BYTES and values.is_contiguous():
            board = self._next()
            buffers = self._small(self.begun % SLOTS, values.numel(), values.dtype)
            total = values.view(-1)
            buffers[self._rank].copy_(total)
            self._post(board, partial(add_up, buffers, total))
        else:
            handle = self._buffers.handle(values)
            if not handle:
                buffer = self._buffers.borrow(values.numel(), values.dtype)
                self._staged.append((values, buffer.view(values.shape).copy_(values)))
                handle = self._buffers.handle(buffer)
            board = self._next()
            board.write(self.begun, handle)
            self._post(board, partial(self._add_share, board, self.begun, values.dtype))
            self._last_in_place = self.begun

    def finish(self) -> None:
        wait(self.is_finished, self._check)
        for values, buffer in self._staged:
            values.copy_(buffer)
        self._staged.clear()
        self._buffers.release_borrowed()

    def close(self) -> None:
        for known in (self._small, self._share):
            known.cache_clear()
        self._work.clear()
        self._staged.clear()
        self._buffers.close()
        if self._segment is not None:
            self._segment.close()
        self._segment = self._board = None

    def _check(self) -> None:
        self._peers.check(self.begun)

    def _next(self) -> ProgressBoard:
        """Wait for a free slot, and return the board."""
        self._peers.check(self.begun + 1)
        if self._board is None:
            wait(lambda: self._segment is not None, self._check)
            assert self._segment is not None
            self._board = ProgressBoard(self._segment, self._rank, self.size)
        if self.begun >= self._slot_limit:
            wait(partial(self._has_free_slot, self._board), self._check)
        return self._board

    def _has_free_slot(self, board: ProgressBoard) -> bool:
        self._advance()
        self._slot_limit = board.ended() + SLOTS
        return self.begun < self._slot_limit

    def _post(self, board: ProgressBoard, work: Callable[[], object]) -> None:
        """Publish this member's input, and queue `work` to run when all inputs are ready."""
        self.begun += 1
        board.begin(self.begun)
        self._work.append(work)
        self._advance()

    def _advance(self) -> None:
        """Do the work that can be done without waiting."""
        board = self._board
        while board is not None and self._ended < self.begun and self._ended < (ready := board.begun()):
            while self._ended < ready:
                self._work.popleft()()
                self._ended += 1
                board.end(self._ended)

    def is_finished(self) -> bool:
        """Return whether all started sums are complete, including peers' writes to this member's buffers."""
        self._advance()
        if self._ended < self.begun:
            return False
        if self._board is not None and self._last_in_place and self._board.ended() >= self._last_in_place:
            self._last_in_place = 0
        return not self._last_in_place

    def _find_small(self, slot: int, numel: int, dtype: torch.dtype) -> list[Tensor]:
        assert self._board is not None
        return self._board.buffers(slot, numel, dtype)

    def _add_share(self, board: ProgressBoard, number: int, dtype: torch.dtype) -> None:
        for parts in self._share(board.handles(number), dtype):
            add_up(parts, parts[0])
            for part in parts[1:]:
                part.copy_(parts[0])

    def _find_share(self, handles: bytes, dtype: torch.dtype) -> list[tuple[Tensor, ...]]:
        """Return this member's chunks, as views into every member's buffer. Raises ValueError if sizes differ."""
        inputs = [
            self._buffers.read(handles[i : i + CACHE_LINE_BYTES], dtype)
            for i in range(0, len(handles), CACHE_LINE_BYTES)
        ]
        if len({tensor.numel() for tensor in inputs}) > 1:
            raise ValueError(f"members sum {[tensor.numel() for tensor in inputs]} values")
        line = CACHE_LINE_BYTES // dtype.itemsize
        numel = inputs[0].numel()
        start, stop = (numel * rank // self.size // line * line for rank in (self._rank, self._rank + 1))
        stop = numel if self._rank == self.size - 1 else stop
        return list(zip(*(tensor[start:stop].split(CHUNK_BYTES // dtype.itemsize) for tensor in inputs), strict=True))

    # Under the loop's lock --------------------------------------------------------------------------------------------

    def on_connected(self, index: int) -> None:
        if self._rank == 0 and self._segment is not None:  # Other members may be linked to each other too.
            self._peers.links[index].send(BoardLocation(self._segment.path, self._segment.nbytes))

    def on_message(self, index: int, message: Message, payload: memoryview | None) -> None:
        if isinstance(message, BoardLocation):
            self._segment = attach(message.path, message.nbytes)

    def allocate(self, index: int, message: Message, nbytes: int) -> memoryview:
        raise FrameError(f"unexpected payload of {nbytes} bytes in a shared-memory all-reduce")
