"""Compress weight downloads as deltas against a reference copy that is bitwise identical on all workers."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.codecs.error_feedback import FeedbackState
from paceline.exchange.servers.compression import ChunkCodec
from paceline.model.layout import Chunk
from paceline.model.scratch import offload
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.shard.pending_edits import Edit, merge_edit
from paceline.model.spec import TensorSpec
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_of, from_bytes


@dataclass(frozen=True, slots=True)
class Reference:
    """Reference copy `number` of a chunk at `version`. It equals copy `before` plus the `difference`, which `codec`
    decodes."""

    values: Tensor
    version: int
    number: int
    before: int = -1
    difference: bytes = b""
    codec: ChunkCodec | None = None


class DeltaEncoder:
    """The server's side. `exact` holds the true weights by chunk, and `versions` their versions by optimizer group.

    Each delta is taken against the reference copy, so it includes the previous compression error.
    """

    def __init__(self, codec: ChunkCodec, exact: Mapping[int, Tensor], versions: Sequence[int]) -> None:
        self.codec = codec
        """Encodes the next differences. It may be replaced."""
        self._exact = exact
        self._versions = versions
        self._copies: dict[int, Reference] = {}
        self._numbers = itertools.count()

    def covers(self, chunk: Chunk) -> bool:
        """Return whether a chunk is sent as deltas."""
        return any(self.codec.forms(chunk))

    def copy(self, chunk: Chunk) -> Tensor | None:
        """Return a chunk's reference copy at the current version, if there is one."""
        copy = self._copies.get(chunk.index)
        return copy.values if copy is not None and copy.version == self._versions[chunk.optimizer_index] else None

    def apply_edits(self, edits: Sequence[Edit]) -> None:
        """Apply a script's edits to the reference copies, so that workers receive them uncompressed."""
        for chunk, new, old in edits:
            if (copy := self._copies.get(chunk.index)) is not None:
                values = new if old is None else merge_edit(copy.values, new, old)
                self._copies[chunk.index] = Reference(values, copy.version, next(self._numbers))

    def save(self, chunks: Sequence[Chunk], saving: ModelWriter) -> None:
        """Add the reference copies to a checkpoint."""
        for chunk in filter(self.covers, chunks):
            saving.add_worker_copy(chunk, self._publish(chunk, self._versions[chunk.optimizer_index]).values)

    def restore(self, chunks: Sequence[Chunk], tensors: Sequence[TensorSpec], saved: SavedModel) -> None:
        """Load the reference copies from a checkpoint, after the exact weights."""
        for chunk in filter(self.covers, chunks):
            parts = [saved.worker_copy(tensors[part.tensor].name, part.start, part.stop) for part in chunk.slices]
            self._copies[chunk.index] = Reference(
                torch.cat(parts), self._versions[chunk.optimizer_index], next(self._numbers)
            )

    def recognise(self, chunk: Chunk, digest: str, held: dict[int, int]) -> None:
        """Note in a worker's `held` that it has the reference copy of a chunk, if its `digest` shows that."""
        copy = self._publish(chunk, self._versions[chunk.optimizer_index])
        if _digest(copy.values) == digest:
            held[chunk.index] = copy.number

    def encode_for(
        self, chunk: Chunk, version: int, held: dict[int, int], codec: ChunkCodec | None = None
    ) -> tuple[bool, list[Bytes]]:
        """Return (is_delta, payload) for a worker with the reference copies `held`, and update `held`.

        A worker that decodes with another `codec` than the difference's gets the whole copy.
        """
        copy = self._publish(chunk, version)
        has, held[chunk.index] = held.get(chunk.index), copy.number
        if has == copy.number:
            return True, []
        can_decode = has == copy.before and codec in (None, copy.codec)
        return (True, [copy.difference]) if can_decode else (False, [as_bytes(copy.values)])

    def _publish(self, chunk: Chunk, version: int) -> Reference:
        last, exact = self._copies.get(chunk.index), self._exact[chunk.index]
        if last is not None and last.version == version:
            return last
        if last is None:
            copy = Reference(exact.clone(), version, next(self._numbers))
        else:
            seeds = dict.fromkeys(range(len(chunk.slices)), FeedbackState(codec_state=version))
            blobs, _ = self.codec.encode(chunk, None, exact - last.values, seeds)
            difference = b"".join(map(as_bytes, blobs))
            values = last.values + self.codec.decode(difference, chunk, range(len(chunk.slices)))
            copy = Reference(values, version, next(self._numbers), last.number, difference, self.codec)
        self._copies[chunk.index] = copy
        return copy


class DeltaDecoder:
    """The worker's side. It keeps the reference copies apart from the model, which the script may edit."""

    def __init__(self, codec: ChunkCodec) -> None:
        self._codec = codec
        self._copies: dict[int, Tensor] = {}

    def covers(self, chunk: Chunk) -> bool:
        """Return whether a chunk may arrive as deltas."""
        return any(self._codec.forms(chunk))

    def receive(self, chunk: Chunk, is_difference: bool, payload: Bytes) -> None:
        """Update a reference copy, taking ownership of `payload`. Raises FrameError if it is malformed."""
        if not is_difference:
            self._copies[chunk.index] = offload(from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,)))
        elif payload and chunk.index in self._copies:  # else it was for the previous process with this rank
            step = self._codec.decode(payload, chunk, range(len(chunk.slices)))
            self._copies[chunk.index] = offload(self._copies[chunk.index] + step)

    def start_from(self, chunk: Chunk, values: Sequence[Bytes]) -> str:
        """Take the weights that the model holds as the reference copy of a chunk, and return their digest."""
        self.receive(chunk, False, memoryview(bytearray().join(values)))
        return _digest(self._copies[chunk.index])

    def bytes_of(self, chunk: Chunk) -> memoryview:
        return as_bytes(self._copies[chunk.index])


def _digest(values: Tensor) -> str:
    return hashlib.sha256(as_bytes(values)).hexdigest()
