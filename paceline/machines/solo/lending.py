"""Read and write the tensors of a waiting machine, for a solo call in a pipeline."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.model import scratch
from paceline.model.tensor_bytes import as_bytes, from_bytes
from paceline.model.tensor_hashes import digest_of
from paceline.split.link_mesh import LinkMesh
from paceline.split.shards import BufferShard, ParameterShard, TensorShard
from paceline.split.spare_weights import SpareWeights

READ = "read tensors"
WRITE = "write a tensor"


class Lending:
    """Keeps this machine's spare copies of other stages' tensors current. All machines construct it.

    The copies are in files, so a machine needs no memory for the whole model.
    """

    def __init__(self, shards: Iterable[TensorShard], spares: SpareWeights, mesh: LinkMesh) -> None:
        self.shards = {shard.name: shard for shard in shards}
        self._spares = spares
        self._mesh = mesh
        self._current: set[str] = set()
        self._current_at = -1
        """The number of control operations for which `_current` holds. Any step or common write makes another."""
        mesh.meetings.handlers[READ] = self._on_read
        mesh.meetings.handlers[WRITE] = self._on_write

    def read(self, shard: TensorShard) -> Tensor:
        """Return a tensor's current values, which the caller must not change."""
        if shard.is_held:
            return shard.value
        self.fetch([shard])
        return self._spares.view(shard.name).to(shard.dtype)

    def fetch(self, shards: Iterable[TensorShard]) -> None:
        """Update the spares of these tensors. Only those that have changed cross the link."""
        if self._current_at != self._mesh.calls:
            self._current_at = self._mesh.calls
            self._current.clear()
        wanted = [each for each in shards if not each.is_held and each.name not in self._current]
        for holder in {each.holders[0] for each in wanted}:
            self._fetch_from(holder, [each for each in wanted if each.holders[0] == holder])
        self._current.update(each.name for each in wanted)

    @torch.inference_mode(False)
    def _fetch_from(self, holder: int, shards: Sequence[TensorShard]) -> None:
        meetings = self._mesh.meetings
        digests = {each.name: self._spares.digest(each.name, each.dtype) for each in shards}
        take = meetings.request(holder, READ, digests)
        writes, changed = msgspec.msgpack.decode(take())
        for shard in (self.shards[name] for name in changed):
            whole = scratch.empty(shard.shape, shard.dtype)
            for start, stop in shard.chunks():
                whole.view(-1)[start:stop] = from_bytes(take(), shard.dtype, [stop - start])
            self._spares.keep({shard.name: scratch.evict(whole)})
        if writes != meetings.writes:  # That machine has left its script before a write that all were to make.
            raise meetings.needs_others("the latest change of the weights")

    def _on_read(self, digests: dict[str, str]) -> Iterator[bytes]:
        changed = [name for name, digest in digests.items() if digest_of(self.shards[name].value) != digest]
        yield msgspec.msgpack.encode([self._mesh.meetings.writes, changed])
        for shard in (self.shards[name] for name in changed):
            elements = shard.value.reshape(-1)
            for start, stop in shard.chunks():
                yield bytes(as_bytes(elements[start:stop]))

    def write(self, shard: TensorShard, whole: Tensor) -> None:
        """Give new values to the other machines that hold a tensor. All have a copy of a buffer."""
        with torch.inference_mode(False):
            values = scratch.empty(shard.shape, shard.dtype).copy_(whole.detach())
        for peer in self._mesh.peers:
            if peer in shard.holders or isinstance(shard, BufferShard):
                self._mesh.meetings.request(peer, WRITE, [shard.name, as_bytes(values)])()
        if not shard.is_held:
            self._spares.keep({shard.name: scratch.evict(values)})

    def _on_write(self, request: list[Any]) -> Iterator[bytes]:
        name, data = request
        shard = self.shards[name]
        shard.value.copy_(from_bytes(data, shard.dtype, shard.shape))
        if isinstance(shard, ParameterShard):
            torch.autograd.graph.increment_version(shard.parameter)
        yield b"written"
