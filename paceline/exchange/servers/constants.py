"""A worker's record of frozen parameters and buffers, which are sent only when they have changed."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.state.layout import Piece
from paceline.state.replica import Replica
from paceline.state.tensors import from_bytes, same_bytes


class Constants:
    """Keeps a received frozen piece until it is loaded, and the servers' last values of every buffer piece.

    Buffers need that copy because kernels such as batch norm write to them without raising their version counter.
    """

    def __init__(self) -> None:
        self._received: dict[int, memoryview] = {}
        self._edited: set[int] = set()

    def reset(self, replica: Replica) -> None:
        """Start from the model's own values, whose hashes this worker is about to register."""
        buffers = [piece for piece in replica.layout.pieces if piece.kind == "buffer"]
        self._received = {piece.index: memoryview(bytearray().join(replica.values(piece))) for piece in buffers}

    def receive(self, piece: Piece, payload: memoryview) -> None:
        """Keep new values from a server. Called in the event loop's thread."""
        self._received[piece.index] = payload

    def take(self, piece: Piece) -> memoryview | None:
        """Return the bytes to load into the model, or None if it holds them."""
        self._edited.discard(piece.index)
        return self._received[piece.index] if piece.kind == "buffer" else self._received.pop(piece.index, None)

    def note_edit(self, piece: Piece) -> None:
        """Record that the servers may have replaced a piece with this worker's edit."""
        self._edited.add(piece.index)

    def is_unchanged(self, piece: Piece, values: Sequence[memoryview]) -> bool:
        """Return whether `values`, back to back, are a buffer piece exactly as the servers sent it."""
        if piece.kind != "buffer" or piece.index in self._edited:
            return False
        known = _as_tensor(self._received[piece.index]).split([view.nbytes for view in values])
        return all(same_bytes(old, _as_tensor(new)) for old, new in zip(known, values, strict=True))


def _as_tensor(view: memoryview) -> torch.Tensor:
    return from_bytes(view, torch.uint8, (view.nbytes,))
