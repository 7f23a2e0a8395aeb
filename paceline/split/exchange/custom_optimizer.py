"""Step the script's own custom optimizer on ranks that hold whole tensors, as machines and pipeline stages do."""

import contextlib
from collections.abc import Iterator, Mapping

import msgspec
import torch
import xxhash
from torch import Tensor

from paceline.costs import units
from paceline.model import scratch
from paceline.model.dirty_tracking import PLAIN_DATA
from paceline.model.optimizers import introspection as custom
from paceline.model.optimizers import snapshot
from paceline.model.optimizers.coupling import find_coupling
from paceline.model.optimizers.small_copy import empty_like
from paceline.model.serialization.optimizer_state import State, is_per_element, parse_header, state_header
from paceline.model.spec import FROZEN
from paceline.model.tensor_bytes import Bytes, as_bytes, from_bytes
from paceline.split.exchange.state_view import state_digest
from paceline.split.shards import ParameterShard, gather_into, state_shard
from paceline.split.sharing.memory import state_ratio
from paceline.split.split_model import SplitModel
from paceline.train.exchange.optimizer_control import step_optimizer
from paceline.utils.log import notice
from paceline.utils.torch_private import version_of


class CustomOptimizer:
    """Lends this rank's tensors to the script's parameter objects while the optimizer runs. All ranks make each call.

    The optimizer thus sees the objects that it was built with, and keeps its attributes and wrapped optimizers. Each
    stage steps its own tensors and holds their state, unless the optimizer couples tensors. Then every rank holds all
    state, and gets the trained weights and gradients of the other stages at each step. Call `start` first.

    Attributes:
        shards: Its parameters, in the model's order.
        coupling: Why the optimizer needs all of its tensors, or None if it does not or no pipeline can arise.
        is_open: Whether the script has been given the state of the other stages.
    """

    def __init__(self, split: SplitModel, optimizer_index: int, may_be_pipelined: bool) -> None:
        self._split = split
        self._mesh = split.mesh
        self._optimizer = split.optimizers[optimizer_index]
        own = set(split.shards_of(custom.parameters_of(self._optimizer)))
        self.shards = dict.fromkeys(shard for shard in split.shards if shard in own).keys()
        pairs = zip(split.shards, split.spec.tensors, strict=True)
        self._trained = {shard for shard, tensor in pairs if shard in own and tensor.group != FROZEN}
        self._has_said_cost = False
        self._last_switch = ""
        self.is_open = False
        self._digests: list[State] = []
        """On the leader, those of the states that the script has been given."""
        self._tried = [self._switches()]
        self.coupling = self._find_coupling() if may_be_pipelined and self._mesh.size > 1 else None

    def start(self) -> None:
        """Take the leader's state, which may derive from its initial weights, and keep this rank's part."""
        data = snapshot.snapshot(self._optimizer)
        if len(set(self._mesh.all_gather("prepare()", xxhash.xxh3_128_hexdigest(data)))) > 1:
            self.restore(data)
        self.close_state()

    def _find_coupling(self) -> str | None:
        found = self._mesh.all_gather("a trial of the optimizer", find_coupling(self._optimizer, self._mesh.device))
        return next((f"{type(self._optimizer).__name__} {reason}" for reason in found if reason), None)

    @property
    def _is_pipelined(self) -> bool:
        return not all(shard.is_replicated for shard in self.shards)

    @property
    def extra_bytes(self) -> float:
        """The memory that this rank needs for the tensors of other stages, with their gradients and state."""
        others = [shard for shard in self._trained if self.coupling and not shard.is_held]
        nbytes = sum(shard.numel * shard.dtype.itemsize for shard in others)
        return nbytes and nbytes * (2 + state_ratio(self._optimizer, self._mesh.device))

    # Settings ---------------------------------------------------------------------------------------------------------

    def _group_settings(self) -> list[dict[str, object]]:
        return custom.settings(self._optimizer)[1 : 1 + len(self._optimizer.param_groups)]

    def settings(self) -> bytes:
        """Encode the hyperparameters, which must be equal on all ranks."""
        return msgspec.msgpack.encode(self._group_settings())

    def _switches(self) -> dict[tuple[int, str], object]:
        """Return the script's settings as far as they may turn a feature on. A schedule changes none of them."""
        return {
            (index, key): (value != 0, value == float("inf")) if type(value) in (int, float) else value
            for index, space in enumerate(custom.settings(self._optimizer))
            for key, value in space.items()
            if key not in ("lr", "initial_lr") and type(value) is not tuple
        }

    def _follow_settings(self) -> None:
        """Repeat the trial if the script has turned a feature on or off, which may couple the tensors."""
        now = self._switches()
        if any(all(tried.get(key, value) == value for key, value in now.items()) for tried in self._tried):
            return
        self._tried.append(now)
        self.coupling = self._find_coupling()
        for shard, state in self._receive_states() if self.coupling else ():
            self.set_state(shard, state)

    # Running the optimizer --------------------------------------------------------------------------------------------

    def step(self, gradients: Mapping[ParameterShard, Tensor]) -> bool:
        """Step with this rank's gradients. Return whether the optimizer has given a parameter other memory."""
        self.close_state()
        if self._is_pipelined and not self.coupling:
            self._follow_settings()
        if self._is_pipelined and self.coupling:
            tensors = self._collect(gradients)
        else:
            tensors = {shard: (self._local(shard), gradients.get(shard)) for shard in self.shards}
        with self._lending(tensors) as replaced:
            step_optimizer(self._optimizer)
        return bool(replaced)

    @contextlib.contextmanager
    def switching_mode(self, call: str) -> Iterator[None]:
        """Surround `train()` or `eval()`, which need no communication where each rank has the state of its tensors."""
        if call != self._last_switch:  # Trainer repeats `train()` before each pass, which must not stall a pipeline.
            self._mesh.backlog.drain()
            if self._is_pipelined:
                self._mesh.meetings.before_write()
        self._last_switch = call
        self.take_edits()
        self.close_state()
        shards = () if self._is_pipelined and self.coupling else self.shards
        with self._lending({shard: (self._local(shard), None) for shard in shards}):
            yield

    def _local(self, shard: ParameterShard) -> Tensor:
        return shard.value if shard.is_held else empty_like(shard.handle, self._mesh.device)

    def _collect(
        self, gradients: Mapping[ParameterShard, Tensor]
    ) -> dict[ParameterShard, tuple[Tensor, Tensor | None]]:
        """Return all trained tensors with their gradients. Frozen ones stay stand-ins, which gather on demand."""
        mesh = self._mesh
        tensors = {}
        nbytes = 0
        present = mesh.all_gather("the optimizer's gradients", bytes(shard in gradients for shard in self.shards))
        for index, shard in enumerate(self.shards):
            if shard.is_replicated:
                tensors[shard] = shard.value, gradients.get(shard)
            elif shard in self._trained:
                values = self._broadcast(shard, shard.value)
                gradient = self._broadcast(shard, gradients.get(shard)) if present[shard.holders[0]][index] else None
                tensors[shard] = (values, gradient)
                nbytes += 2 * values.nbytes * (mesh.size - 1)
        if mesh.is_leader and nbytes and not self._has_said_cost:
            self._has_said_cost = True
            notice(
                f"{self.coupling}, so every stage steps all trained weights and holds their state. Each step sends "
                f"{units.Bytes(nbytes)}; `turns` or `shares` avoids that"
            )
        return tensors

    def _broadcast(self, shard: ParameterShard, local: Tensor | None) -> Tensor:
        if local is None or not shard.is_held:
            local = torch.empty(shard.shape, dtype=shard.dtype, device=self._mesh.device)
        self._mesh.broadcast_bytes(local.contiguous().view(-1).view(torch.uint8), shard.holders[0])
        return local

    @contextlib.contextmanager
    def _lending(
        self, tensors: Mapping[ParameterShard, tuple[Tensor, Tensor | None]]
    ) -> Iterator[list[ParameterShard]]:
        """Make the script's objects ordinary parameters. Afterwards, the list has those whose `.data` was assigned."""
        bindings = self._split.whole.bindings
        replaced = list[ParameterShard]()
        versions = {}
        try:
            for shard, (values, gradient) in tensors.items():
                if not bindings[shard].is_open:  # Inside `worker.whole_parameters()`, it is ordinary already.
                    bindings[shard].open_with(values, gradient)
                    versions[shard] = version_of(shard.handle)
            yield replaced
        finally:
            for shard, version in versions.items():
                handle = shard.handle
                values, gradient = tensors[shard]
                if shard.is_held:
                    if handle.data_ptr() != values.data_ptr():
                        shard.parameter.data = PLAIN_DATA.__get__(handle)
                        replaced.append(shard)
                    if version_of(handle) != version:
                        torch.autograd.graph.increment_version(shard.parameter)
                    if gradient is not None and handle.grad is not gradient:
                        shard.gradient = handle.grad
                bindings[shard].close()
            self.close_state()

    # State ------------------------------------------------------------------------------------------------------------

    def _absent(self) -> list[Tensor]:
        """Return the parameters whose state only other ranks hold."""
        return [] if self.coupling else [shard.handle for shard in self.shards if not shard.is_held]

    def state(self, shard: ParameterShard) -> State:
        """Return the state of a parameter as plain tensors and scalars. Any rank may call this."""
        return snapshot.flat_state(self._optimizer, shard.handle)

    def set_state(self, shard: ParameterShard, state: State) -> None:
        """Load the result of `state` if this rank should hold it. Any rank may call this."""
        if not state or not (shard.is_held or self.coupling):
            snapshot.drop_state(self._optimizer, [shard.handle])
            return
        moved = {key: value.to(self._mesh.device) for key, value in state.items() if is_per_element(key, value)}
        snapshot.load_flat_state(self._optimizer, shard.handle, state | moved)

    def open_state(self, on_all: bool = True) -> None:
        """Add copies of the other stages' state until the next step. `take_edits` applies the leader's edits."""
        self._mesh.check_in("optimizer.state")
        for shard, state in () if self.coupling else self._receive_states(on_all):
            snapshot.load_flat_state(self._optimizer, shard.handle, state)
        self.is_open = True
        self._digests = [state_digest(self.state(shard)) for shard in self.shards if self._mesh.is_leader]

    def take_edits(self) -> None:
        """Send the states that the leader's script has changed to the ranks that hold other values."""
        if not self.is_open:
            return
        mesh = self._mesh
        shards = list(self.shards)
        before = self._digests
        self._digests = [state_digest(self.state(each)) for each in shards if mesh.is_leader]
        edited = [(index, str(now)) for index, now in enumerate(self._digests) if str(now) != str(before[index])]
        if not (edited := mesh.broadcast(edited, name="edits of optimizer.state")):
            return
        differing = [index for index, theirs in edited if str(state_digest(self.state(shards[index]))) != theirs]
        for index in sorted(set().union(*mesh.all_gather("edits of optimizer.state", differing))):
            state = self._broadcast_state(shards[index], 0)
            if not mesh.is_leader:
                self.set_state(shards[index], state)

    def _receive_states(self, on_all: bool = True) -> Iterator[tuple[ParameterShard, State]]:
        """Send this stage's state to all others or to the leader, and yield theirs in file-backed tensors."""
        for shard in (each for each in self.shards if not each.is_replicated and (on_all or 0 not in each.holders)):
            state = self._broadcast_state(shard, shard.holders[0], on_all)
            if not shard.is_held and (on_all or self._mesh.is_leader):
                yield shard, state

    def _broadcast_state(self, shard: ParameterShard, source: int, on_all: bool = True) -> State:
        mesh = self._mesh
        is_source = self._mesh.rank == source
        own = self.state(shard) if is_source else {}
        state, tensors = parse_header(mesh.broadcast(state_header(own), source, name="optimizer.state"))
        for key, (dtype, shape) in tensors.items() if on_all or is_source or mesh.is_leader else ():
            state[key] = own[key] if is_source else scratch.empty(shape, dtype)
            if on_all:
                mesh.broadcast_bytes(state[key].view(-1).view(torch.uint8), source)
            else:
                gather_into(state_shard(shard, dtype, shape), own.get(key), None if is_source else state[key])
            scratch.evict(state[key])
        return state

    def close_state(self) -> None:
        """Drop the state of the other stages."""
        snapshot.drop_state(self._optimizer, self._absent())
        self.is_open = False

    def snapshot(self) -> bytes:
        """Serialize all but the `state` of the parameters. Any rank may call this."""
        return snapshot.snapshot(self._optimizer, is_common=True)

    def restore(self, data: Bytes) -> None:
        """Load the leader's snapshot, unless it is empty."""
        mesh = self._mesh
        if size := mesh.broadcast(len(data), name="the optimizer's snapshot"):
            raw = from_bytes(data if mesh.is_leader else bytearray(size), torch.uint8, [size])
            mesh.broadcast_bytes(raw)
            snapshot.restore(self._optimizer, as_bytes(raw), self._absent())
        self.close_state()
