"""A worker's record of frozen parameters and buffers, which are sent only when they have changed."""

from collections.abc import Sequence

import torch

from paceline.model.layout import Chunk
from paceline.model.replica.cpu import Replica
from paceline.model.tensor_bytes import from_bytes, same_bytes


class FrozenTensors:
    """Keeps a received frozen chunk until it is loaded, and the servers' last values of every buffer chunk.

    Buffers need that copy because kernels such as batch norm write to them without raising their version counter.
    """

    def __init__(self) -> None:
        self._received: dict[int, memoryview] = {}
        self._edited: set[int] = set()

    def reset(self, replica: Replica) -> None:
        """Start from the model's own values, whose hashes this worker is about to register."""
        buffers = [chunk for chunk in replica.layout.chunks if chunk.kind == "buffer"]
        self._received = {chunk.index: memoryview(bytearray().join(replica.values(chunk))) for chunk in buffers}

    def receive(self, chunk: Chunk, payload: memoryview) -> None:
        """Keep new values from a server. Called in the event loop's thread."""
        self._received[chunk.index] = payload

    def take(self, chunk: Chunk) -> memoryview | None:
        """Return the bytes to load into the model, or None if it holds them."""
        self._edited.discard(chunk.index)
        return self._received[chunk.index] if chunk.kind == "buffer" else self._received.pop(chunk.index, None)

    def mark_edited(self, chunk: Chunk) -> None:
        """Record that the servers may have replaced a chunk with this worker's edit."""
        self._edited.add(chunk.index)

    def is_unchanged(self, chunk: Chunk, values: Sequence[memoryview]) -> bool:
        """Return whether `values`, back to back, are a buffer chunk exactly as the servers sent it."""
        if chunk.kind != "buffer" or chunk.index in self._edited:
            return False
        known = _as_tensor(self._received[chunk.index]).split([view.nbytes for view in values])
        return all(same_bytes(old, _as_tensor(new)) for old, new in zip(known, values, strict=True))


def _as_tensor(view: memoryview) -> torch.Tensor:
    return from_bytes(view, torch.uint8, (view.nbytes,))
