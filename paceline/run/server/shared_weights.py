"""Keep a shard's weights in shared memory, so that local workers read them without a socket."""

from collections.abc import Sequence

import torch

from paceline.errors import AddressError
from paceline.links.transport import Segment, aligned_offsets
from paceline.model.layout import Chunk
from paceline.model.shard.copy_on_write import block_numel
from paceline.model.tensor_bytes import dtype_of, from_bytes


class SharedWeights:
    """Segments (slots) that each hold one copy of the shard. `problem` explains why a segment could not be created."""

    def __init__(self, chunks: Sequence[Chunk], shared: bool) -> None:
        self.segments: list[Segment] = []
        self.problem = ""
        self._offsets, self._nbytes = aligned_offsets({chunk.index: chunk.nbytes for chunk in chunks})
        self._shared = shared
        self._made: dict[int, int] = {}
        self._slots: dict[int, int] = {}

    def allocate(self, chunk: Chunk) -> torch.Tensor:
        """Return zeroed memory for another copy of a chunk, shared if possible."""
        dtype = dtype_of(chunk.dtype)
        if chunk.index not in self._offsets:
            return torch.zeros(block_numel(chunk), dtype=dtype, device="cpu")
        slot = self._made.get(chunk.index, 0)
        if self._shared and slot == len(self.segments):
            try:
                self.segments.append(Segment.create(self._nbytes, reserve=slot == 0))
            except AddressError as error:
                self.problem = str(error)
                self._shared = False
        if slot >= len(self.segments) or chunk.nbytes == 0:
            return torch.zeros(block_numel(chunk), dtype=dtype, device="cpu")
        self._made[chunk.index] = slot + 1
        numel = block_numel(chunk)
        view = self.segments[slot].view(self._offsets[chunk.index], numel * dtype.itemsize)
        tensor = from_bytes(view, dtype, (numel,))
        self._slots[tensor.data_ptr()] = slot
        return tensor

    def slot_of(self, values: torch.Tensor) -> int:
        """Return the slot that holds this copy of a chunk, or -1."""
        return self._slots.get(values.data_ptr(), -1)

    def covers(self, chunk: Chunk) -> bool:
        """Return whether the segments have room for a chunk."""
        return chunk.index in self._offsets
