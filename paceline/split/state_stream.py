"""Send a split model's tensors to the leader as it writes them, and only those that it writes."""

import functools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from paceline.errors import SaveError
from paceline.model import scratch
from paceline.model.deferred import deferred
from paceline.split.mesh import RankMesh
from paceline.split.shards import TensorShard
from paceline.split.spare_weights import SpareWeights
from paceline.utils.log import TransferProgress

REQUEST = "saving the model"

READ_AHEAD_BYTES = 16 << 20
"""A request also names the next tensors up to this size, because each request leaves the link idle for a round trip."""


class StateStream:
    """Lasts for one save, during which the weights do not change. All ranks construct it.

    Args:
        gather: Gives all ranks a tensor that they use before `serve`, as a state dict's hook may.
        keeps_spares: Whether the leader keeps what has crossed the network, so that the next save can skip it.
    """

    def __init__(
        self,
        shards: Mapping[str, TensorShard],
        mesh: RankMesh,
        spares: SpareWeights | None,
        gather: Callable[[TensorShard], Tensor],
        keeps_spares: bool,
    ) -> None:
        self._shards = shards
        self._mesh = mesh
        self._spares = spares
        self._gather = gather
        self._keeps_spares = keeps_spares
        self._entries: dict[TensorShard, Tensor] = {}
        self._gathered: dict[TensorShard, Tensor] = {}
        self._arrived: dict[TensorShard, Tensor] = {}
        self._remote: list[TensorShard] = []
        self._requests = Counter[TensorShard]()
        self._is_serving = False

    def entry(self, shard: TensorShard) -> Tensor:
        """Return the state dict's entry for a shard's whole tensor."""
        if shard not in self._entries:
            self._entries[shard] = deferred(shard.shape, shard.dtype, functools.partial(self._read, shard), shard.name)
        return self._entries[shard]

    def serve[Result](self, write: Callable[[], Result]) -> Result | None:
        """Call `write` on the leader, while the other ranks send the entries that it reads. They return None."""
        self._is_serving = True
        self._remote = [shard for shard in self._entries if not _is_on_leader(shard)]
        trained_bytes = sum(shard.nbytes for shard in self._remote if not shard.is_frozen)
        self._progress = TransferProgress("collecting the weights", trained_bytes)
        try:
            if self._mesh.meetings.is_solo:
                return write() if self._mesh.is_leader else None
            if self._mesh.is_leader:
                try:
                    return write()
                finally:
                    self._mesh.broadcast([], name=REQUEST)
            while names := self._mesh.broadcast(None, name=REQUEST):
                self._transfer([self._shards[name] for name in names])
            return None
        finally:
            for tensors in (self._entries, self._gathered, self._arrived):
                tensors.clear()

    def _read(self, shard: TensorShard) -> Tensor:
        if not self._is_serving and shard not in self._gathered:
            self._gathered[shard] = self._gather(shard)
        if shard in self._gathered:
            return self._gathered[shard]
        if _is_on_leader(shard):
            return _dense(shard, shard.value)
        if self._mesh.meetings.is_solo:
            return _dense(shard, shard.read_solo())
        if shard not in self._arrived:
            shards = self._with_next(shard)
            self._mesh.broadcast([each.name for each in shards], name=REQUEST)
            self._transfer(shards)
        return self._arrived.pop(shard)

    def _with_next(self, shard: TensorShard) -> list[TensorShard]:
        """Return the shard, and those that the writer is likely to read after it."""
        shards = [shard]
        nbytes = shard.nbytes
        following = self._remote[self._remote.index(shard) + 1 :] if shard in self._remote else []
        for each in following:
            # A writer may go over the tensors twice, first to hash them.
            is_due = self._requests[each] == self._requests[shard] and each not in self._arrived
            # One that wants a trained tensor, as for an adapter, may not want the frozen ones.
            if is_due and each.is_frozen == shard.is_frozen:
                nbytes += each.nbytes
                if nbytes > READ_AHEAD_BYTES:
                    break
                shards.append(each)
        self._requests.update(shards)
        return shards

    def _transfer(self, shards: Sequence[TensorShard]) -> None:
        spares = self._spares
        is_leader = self._mesh.is_leader
        known = spares.on_leader(REQUEST, shards) if spares is not None else set()
        for shard in shards:
            if spares is not None and shard in known:
                if is_leader:
                    self._arrived[shard] = _dense(shard, spares.view(shard.name))
                continue
            whole = _empty(shard) if is_leader else None
            for start, stop in shard.chunks():
                values = shard.gather(shard.value if shard.is_held else None, start, stop)
                if whole is not None and values is not None:
                    whole.view(-1)[start:stop] = values
                    self._progress.advance(0 if shard.is_frozen else values.nbytes, self._mesh.spans_hosts)
            if whole is not None:
                self._arrived[shard] = scratch.evict(whole)
                if spares is not None and self._keeps_spares:
                    spares.keep({shard.name: whole})


def _is_on_leader(shard: TensorShard) -> bool:
    return shard.primaries == [0]


def _dense(shard: TensorShard, values: Tensor) -> Tensor:
    """Return the values as a writer needs them. A copy is in a file, because a library may hold many at once."""
    return values if scratch.is_whole_storage(values, shard.dtype) else scratch.evict(_empty(shard).copy_(values))


def _empty(shard: TensorShard) -> Tensor:
    try:
        return scratch.empty(shard.shape, shard.dtype)
    except SaveError:  # The destination may be another disk, and the other ranks are already sending.
        return torch.empty(shard.shape, dtype=shard.dtype, device="cpu")
