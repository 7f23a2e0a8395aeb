"""Let the leader read and write whole tensors of a split model, whichever ranks hold their elements."""

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from paceline.model import scratch
from paceline.model.replica.cpu import unversioned
from paceline.model.serialization.optimizer_state import State, parse_header, state_header
from paceline.model.spec import FROZEN, BufferSpec, TensorSpec
from paceline.model.tensor_bytes import Bytes, dtype_of
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.rank_shards import RankShards
from paceline.split.shards import TensorShard, gather_into, scatter_from, state_shard
from paceline.split.spare_weights import SpareWeights
from paceline.utils.log import TransferProgress

Move = tuple[int, TensorShard, TensorShard]
"""A parameter's index, and the old and the new placement of its optimizer state."""


class WholeModel:
    """All ranks construct it. Except for `refresh_locally`, only the leader calls its methods, inside `lead`.

    Tensors travel in chunks of a few megabytes. `moves` counts how often pipeline balancing has changed their owners.
    """

    def __init__(self, shards: RankShards, commands: Commands) -> None:
        self.shards = shards
        self.spec = shards.split.spec
        self.moves = 0
        specs: list[TensorSpec | BufferSpec] = [*self.spec.tensors, *self.spec.buffers]
        self.specs = {tensor.name: tensor for tensor in specs}
        self._indices = {name: index for index, name in enumerate(self.specs)}
        self._split = shards.split
        self._mesh = shards.mesh
        self._tensors: Mapping[str, Tensor] = {}
        self._state: State = {}
        """Like `_tensors`, the leader's operand or result of the current command."""
        self.refresh = commands.register("refresh", self.refresh_locally)
        self._read = commands.register("read tensors", self._on_read)
        self._write = commands.register("write tensors", self._on_write)
        self._read_state = commands.register("read state", lambda i: self._gather_state(i, shards.placement[i]))
        self._write_state = commands.register("write state", self._scatter_state)
        self._snapshot: Bytes = b""
        self._write_snapshot = commands.register("write snapshot", self._on_write_snapshot)

    def refresh_locally(self) -> None:
        """Take over the script's changes, and let optimizer state follow parameters that moved. All ranks call this."""
        before = self.shards.placement
        if self.shards.refresh():
            self.moves += 1
            shards = self.shards
            places = [
                (index, shards.state_placement(index, old), shards.state_placement(index, new))
                for index, (old, new) in enumerate(zip(before, shards.placement, strict=True))
            ]
            own = [index for index, old, new in places if old.regions != new.regions and shards.state(index)]
            with_state = {
                index for indices in self._mesh.all_gather("moving optimizer state", own) for index in indices
            }
            for index, old, new in _in_balanced_order([each for each in places if each[0] in with_state]):
                if new.is_split or not {*new.holders} <= {*old.holders}:
                    self._gather_state(index, old)
                    self._scatter_state(index)
                elif not new.is_held:
                    self.shards.set_state(index, {})
            for custom in shards.custom.values():
                custom.close_state()

    def follow_machines(self, is_renumbered: bool) -> None:
        """Follow a new arrangement of the machines at once, since some may leave. All ranks call this."""
        if is_renumbered:
            self.moves += self.shards.refresh()
        else:
            self.refresh_locally()

    # Weights, buffers and gradients -----------------------------------------------------------------------------------

    def empty(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Allocate file-backed tensors."""
        return {name: scratch.empty(self.specs[name].shape, dtype_of(self.specs[name].dtype)) for name in names}

    def read(self, name: str) -> Tensor:
        """Return a copy of one parameter or buffer in memory."""
        tensor = torch.empty(self.specs[name].shape, dtype=dtype_of(self.specs[name].dtype), device="cpu")
        if (shard := self.shard(name)).primaries == [0]:  # A command would cost a round trip for each tensor.
            gather_into(shard, shard.value, tensor)
        else:
            self.read_into({name: tensor})
        return tensor

    def read_into(self, tensors: Mapping[str, Tensor], gradients: bool = False) -> None:
        """Fill contiguous CPU tensors with the values or the gradients of these names."""
        if tensors:
            self._tensors = tensors
            self._read(list(tensors), gradients)

    def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite the parameters and buffers of these names on all ranks that hold them."""
        if tensors:
            self._tensors = tensors
            self._write(list(tensors))

    def shard(self, name: str) -> TensorShard:
        """Return the shard of a parameter or buffer. Any rank may call this."""
        index = self._indices[name]
        count = len(self.spec.tensors)
        return self._split.shards[index] if index < count else self._split.buffers[index - count]

    def _on_read(self, names: Sequence[str], gradients: bool) -> None:
        tensors = self._tensors
        self._tensors = {}
        shards = [self.shard(name) for name in names]
        if (spares := self._split.spares) is not None and not gradients:
            shards = self._copy_spares(spares, shards, tensors)
        distant = [shard for shard in shards if self._mesh.spans_hosts and self._mesh.is_leader and not shard.is_held]
        progress = TransferProgress("collecting the weights", sum(each.nbytes for each in distant))
        for shard in shards:
            local = self.shards.parameters[self._indices[shard.name]].grad if gradients else shard.value
            gather_into(shard, local, tensors.get(shard.name), progress if shard in distant else None)

    def _copy_spares(
        self, spares: SpareWeights, shards: list[TensorShard], tensors: Mapping[str, Tensor]
    ) -> list[TensorShard]:
        """Fill the tensors whose values the leader has as spares, and return the shards of the others."""
        known = spares.on_leader("reading weights", [shard for shard in shards if 0 not in shard.holders])
        for shard in known if self._mesh.is_leader else ():
            scratch.evict(tensors[shard.name].detach().copy_(spares.view(shard.name)))
        return [shard for shard in shards if shard not in known]

    def receivers(self, name: str) -> list[int]:
        """Return the ranks that hold a tensor or its optimizer state. Any rank may call this."""
        index = self._indices[name]
        shard = self.shard(name)
        is_trained = index < len(self.spec.tensors) and self.spec.tensors[index].group != FROZEN
        return (self.shards.state_placement(index, shard) if is_trained else shard).holders

    def load_values(self, name: str, values: Tensor) -> None:
        """Overwrite this rank's copy of an unsplit tensor, if it has one."""
        index = self._indices[name]
        is_parameter = index < len(self.spec.tensors)
        local = self.shards.parameters[index] if is_parameter else unversioned(self.shard(name).value)
        if self.shard(name).is_held:
            local.detach().copy_(values)
            self.shards.mark_written([index] if is_parameter else [])

    def load_state(self, name: str, state: State) -> None:
        """Replace this rank's optimizer state of an unsplit parameter."""
        self.shards.set_state(self._indices[name], state)

    def _on_write(self, names: Collection[str]) -> None:
        tensors = self._tensors
        self._tensors = {}
        for name in names:
            shard = self.shard(name)
            index = self._indices[name]
            local = self.shards.parameters[index] if index < len(self.spec.tensors) else unversioned(shard.value)
            scatter_from(shard, local, tensors.get(name))
        self.shards.mark_written([self._indices[name] for name in names if isinstance(self.specs[name], TensorSpec)])

    # Optimizer state --------------------------------------------------------------------------------------------------

    def read_state(self, index: int) -> State:
        """Return a file-backed copy of a parameter's optimizer state."""
        self._read_state(index)
        state = self._state
        self._state = {}
        return state

    def write_state(self, index: int, state: State) -> None:
        """Replace a parameter's optimizer state."""
        self._state = state
        self._write_state(index)

    def write_snapshot(self, optimizer_index: int, data: Bytes) -> None:
        """Restore the snapshot of a custom optimizer, after the state of its parameters."""
        self._snapshot = data
        self._write_snapshot(optimizer_index)

    def _on_write_snapshot(self, optimizer_index: int) -> None:
        data = self._snapshot
        self._snapshot = b""
        self.shards.custom[optimizer_index].restore(data)

    def _gather_state(self, index: int, shard: TensorShard) -> None:
        local = self.shards.state(index) if shard.is_held else {}
        headers = self._mesh.all_gather("optimizer state", state_header(local) if local else b"")
        state, tensors = parse_header(next(filter(None, headers), state_header({})))
        for key, (dtype, shape) in tensors.items():
            like = state_shard(shard, dtype, shape)
            state[key] = scratch.empty(like.shape, dtype) if self._mesh.is_leader else None
            gather_into(like, local.get(key), state[key])
        self._state = state if self._mesh.is_leader else {}

    def _scatter_state(self, index: int) -> None:
        whole = self._state
        self._state = {}
        self.shards.set_state(index, {})
        state, tensors = parse_header(self._mesh.broadcast(state_header(whole)))
        for key, (dtype, shape) in tensors.items():
            like = state_shard(self.shards.state_placement(index, self._split.shards[index]), dtype, shape)
            local_shape = (0,) if like.region is None else like.region.local_shape
            state[key] = torch.empty(local_shape, dtype=dtype, device=self._mesh.device)
            scatter_from(like, state[key], whole.get(key))
        self.shards.set_state(index, state)


def _in_balanced_order(moves: Sequence[Move]) -> Iterator[Move]:
    """Let ranks that trade stages take turns, so that none holds the state of its old and its new stage together."""
    room = Counter[int]()
    queues = defaultdict[tuple[int, ...], deque[Move]](deque)

    def count(move: Move, sign: int) -> None:
        _, old, new = move
        room.update(dict.fromkeys(new.holders, sign * new.nbytes))
        room.subtract(dict.fromkeys(old.holders, sign * old.nbytes))

    for move in moves:
        count(move, 1)
        queues[tuple(rank for rank in move[2].holders if rank not in move[1].holders)].append(move)
    room = +room  # A rank has room for what it gains in the end.
    while waiting := [receivers for receivers, queue in queues.items() if queue]:
        roomiest = max(waiting, key=lambda receivers: min((room[rank] for rank in receivers), default=float("inf")))
        count(move := queues[roomiest].popleft(), -1)
        yield move
