"""Compress weight downloads as deltas against a reference copy that is bitwise identical on all workers."""

import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.codecs.error_feedback import FeedbackState
from paceline.model.layout import Chunk
from paceline.model.scratch import offload
from paceline.model.serialization.model_checkpoint import ModelWriter, SavedModel
from paceline.model.shard.pending_edits import Edit, merge_edit
from paceline.model.spec import TensorSpec
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_of, from_bytes
from paceline.workers.servers.compression import ChunkCodec, ChunkCodecs


@dataclass(frozen=True, slots=True)
class Reference:
    """Reference copy `number` of a chunk at `version`. It equals copy `before` plus the `difference`, which the
    codec of the name `codec` decodes."""

    values: Tensor
    version: int
    number: int
    before: int = -1
    difference: bytes = b""
    codec: str = ""


class DeltaEncoder:
    """The server's side. `exact` holds the true weights by chunk, and `versions` their versions by optimizer group.

    Each delta is taken against the reference copy, so it includes the previous compression error.
    """

    def __init__(self, codec: ChunkCodec, exact: Mapping[int, Tensor], versions: Sequence[int]) -> None:
        self.codec = codec
        self._exact = exact
        self._versions = versions
        self._copies: dict[int, Reference] = {}
        self._numbers = itertools.count()

    def use(self, codec: ChunkCodec, chunks: Sequence[Chunk]) -> None:
        """Encode the next differences of the shard's `chunks` with another codec."""
        self.codec = codec
        for chunk in itertools.filterfalse(self.covers, chunks):
            self._copies.pop(chunk.index, None)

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

    def encode_for(self, chunk: Chunk, version: int, held: dict[int, int]) -> tuple[bool, str, list[Bytes]]:
        """Return (is_delta, codec's name, payload) for a worker with the reference copies `held`, and update `held`."""
        copy = self._publish(chunk, version)
        has = held.get(chunk.index)
        held[chunk.index] = copy.number
        if has == copy.number:
            return True, self.codec.name, []
        if has == copy.before:
            return True, copy.codec, [copy.difference]
        return False, self.codec.name, [as_bytes(copy.values)]

    def _publish(self, chunk: Chunk, version: int) -> Reference:
        last = self._copies.get(chunk.index)
        exact = self._exact[chunk.index]
        if last is not None and last.version == version:
            return last
        if last is None:
            copy = Reference(exact.clone(), version, next(self._numbers))
        else:
            seeds = dict.fromkeys(range(len(chunk.slices)), FeedbackState(codec_state=version))
            blobs, _ = self.codec.encode(chunk, None, exact - last.values, seeds)
            difference = b"".join(map(as_bytes, blobs))
            values = last.values + self.codec.decode(difference, chunk, range(len(chunk.slices)))
            copy = Reference(values, version, next(self._numbers), last.number, difference, self.codec.name)
        self._copies[chunk.index] = copy
        return copy


class DeltaDecoder:
    """The worker's side. It keeps the reference copies apart from the model, which the script may edit."""

    def __init__(self, codecs: ChunkCodecs) -> None:
        self._codecs = codecs
        self._copies: dict[int, Tensor] = {}

    def holds(self, chunk: Chunk) -> bool:
        """Return whether there is a reference copy of a chunk."""
        return chunk.index in self._copies

    def replace(self, chunk: Chunk, payload: Bytes) -> None:
        """Take ownership of `payload` as a chunk's reference copy. Raises FrameError if it is malformed."""
        self._copies[chunk.index] = offload(from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,)))

    def add(self, chunk: Chunk, difference: Bytes, codec: str) -> None:
        """Add a compressed difference to a reference copy. Raises FrameError if it is malformed."""
        if difference and self.holds(chunk):  # else it was for the previous process with this rank
            step = self._codecs.named(codec).decode(difference, chunk, range(len(chunk.slices)))
            self._copies[chunk.index] = offload(self._copies[chunk.index] + step)

    def drop(self, chunk: Chunk) -> None:
        """Free the reference copy of a chunk whose exact weights have arrived."""
        self._copies.pop(chunk.index, None)

    def start_from(self, chunk: Chunk, values: Sequence[Bytes]) -> str:
        """Take the weights that the model holds as the reference copy of a chunk, and return their digest."""
        self.replace(chunk, memoryview(bytearray().join(values)))
        return _digest(self._copies[chunk.index])

    def bytes_of(self, chunk: Chunk) -> memoryview:
        return as_bytes(self._copies[chunk.index])


def _digest(values: Tensor) -> str:
    return hashlib.sha256(as_bytes(values)).hexdigest()
