"""One rank's share of a split model as an ordinary model, with optimizers that step it."""

from __future__ import annotations

import contextlib
import copy
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.errors import ModelError
from paceline.exchange.common.optimizer_control import clip_, step_optimizer
from paceline.exchange.local_sgd.anchor import parent_module
from paceline.model import dirty_tracking, scratch
from paceline.model.gradient_norms import norms_of
from paceline.model.layout import lay_out
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.optimizer_state import State, is_per_element
from paceline.model.spec import FROZEN
from paceline.parallel.region import Region
from paceline.parallel.shards import ParameterShard, TensorShard, local_gradients, to_local
from paceline.parallel.split_model import SplitModel, total_norm
from paceline.split_worker.exchange.custom_optimizer import CustomOptimizer

_flags_of = attrgetter("parameter.dtype", "parameter.requires_grad")
_regions_of = attrgetter("regions")


class RankShards:
    """Plain tensors that share the memory of this rank's shards, and are empty where it holds nothing.

    Stepping these avoids DTensor's dispatch, allows fused kernels, and lets code for unsplit models run unchanged.

    Attributes:
        optimizers: Copies of the script's optimizers over `parameters`. They own the optimizer state.
        custom: By index, the optimizers that step as the script's own objects. `optimizers` has those objects.
        placement: The parameter shards at the last `refresh`. Pipeline balancing may have moved some since.
    """

    def __init__(self, split: SplitModel, custom: Mapping[int, CustomOptimizer] | None = None) -> None:
        self.split, self.mesh, self.custom = split, split.mesh, custom or {}
        self.parameters = [nn.Parameter(self._local(shard).data, requires_grad=False) for shard in split.shards]
        replacements = {id(shard.handle): own for shard, own in zip(split.shards, self.parameters, strict=True)}
        self.optimizers = [
            optimizer if index in self.custom else copy_optimizer(optimizer, replacements)
            for index, optimizer in enumerate(split.optimizers)
        ]
        self._module = nn.Module()
        for index, (shard, own) in enumerate(zip(split.shards, self.parameters, strict=True)):
            parent, attribute = parent_module(self._module, shard.name)
            parent.register_parameter(attribute, own)
            if self._custom_of(index) is None:
                state = split.optimizers[split.spec.tensors[index].optimizer_index].state.get(shard.handle, {})
                self.set_state(index, {key: to_local(v) if isinstance(v, Tensor) else v for key, v in state.items()})
        for index, optimizer in enumerate(split.optimizers):
            if index not in self.custom:
                optimizer.state = defaultdict(dict)
        self._buffer_owners = [parent_module(self._module, buffer.name) for buffer in split.buffers]
        self._aliases = [self._watch(shard.parameter) for shard in split.shards]
        self._stamps = self._read_stamps(range(len(self.parameters)))
        self._flags: list[tuple[torch.dtype, bool]] = []
        self._is_identity_checked = False
        self._trained: list[dict[ParameterShard, int]] = [{} for _ in self.optimizers]
        """The shards that each optimizer trains, with their indices."""
        for index, (shard, tensor) in enumerate(zip(split.shards, split.spec.tensors, strict=True)):
            if tensor.group != FROZEN:
                self._trained[tensor.optimizer_index][shard] = index
        self._follow_script()
        self._describe()
        if split.shared is not None:
            split.shared.moves.on_released = self._free_emptied

    # Following the script's objects -----------------------------------------------------------------------------------

    def refresh(self) -> bool:
        """Take over the script's changes, and return whether tensors have moved between ranks."""
        self._follow_script()
        if has_moved := self._read_regions() != self._regions:
            self._describe()
        return has_moved

    def check_identity(self) -> None:
        """Raise ModelError if the last `refresh` has found a parameter thawed, moved or resized."""
        if not self._is_identity_checked:  # The script cannot reach the replica's modules, so only that changes them.
            self.replica.check_identity()
            self._is_identity_checked = True

    def _read_regions(self) -> list[object]:
        return list(map(_regions_of, [*self.split.shards, *self.split.buffers]))

    def _free_emptied(self) -> None:
        """Let go of the weights that are leaving this rank, because their successors arrive before `refresh`."""
        for index, (shard, own) in enumerate(zip(self.split.shards, self.parameters, strict=True)):
            if own.numel() and not shard.parameter.numel():
                own.data, self._stamps[index] = own.new_empty(0), ()
                self._aliases[index] = self._watch(shard.parameter)

    def _follow_script(self) -> None:
        copy_hyperparameters(self.split.optimizers, self.optimizers)
        self._follow_flags()
        self._follow_writes()
        for buffer, (parent, attribute) in zip(self.split.buffers, self._buffer_owners, strict=True):
            parent._buffers[attribute] = self._local(buffer)

    def _follow_flags(self) -> None:
        """Copy each parameter's `requires_grad`. Raises ModelError if one has another dtype."""
        with torch._C.DisableTorchFunctionSubclass():  # A quantized weight would run Python for each attribute.
            flags = list(map(_flags_of, self.split.shards))
        if flags == self._flags:
            return
        self._is_identity_checked = False
        for shard, own, (dtype, requires_grad) in zip(self.split.shards, self.parameters, flags, strict=True):
            if dtype != own.dtype:
                what = f"parameter {shard.name} is {dtype} now, and was {own.dtype} at prepare()"
                raise ModelError(what, "convert the model before prepare()")
            own.requires_grad = requires_grad
        self._flags = flags

    def _follow_writes(self) -> None:
        """Mark the parameters that the script has written to, and follow those that have new memory."""
        for index, stamp in enumerate(self._read_stamps(range(len(self.parameters)))):
            if stamp == self._stamps[index]:
                continue
            if stamp[:1] != self._stamps[index][:1]:
                shard = self.split.shards[index]
                self.parameters[index].data = self._local(shard)
                self._aliases[index] = self._watch(shard.parameter)
                self._is_identity_checked = False
            torch.autograd.graph.increment_version(self.parameters[index])
            (self._stamps[index],) = self._read_stamps([index])

    def _describe(self) -> None:
        split = self.split
        self.placement = [copy.copy(shard) for shard in split.shards]
        self._regions = self._read_regions()
        shapes = {shard.name: tuple(self._local(shard).shape) for shard in [*split.shards, *split.buffers]}
        tensors = tuple(replace(tensor, shape=shapes[tensor.name]) for tensor in split.spec.tensors)
        buffers = tuple(replace(buffer, shape=shapes[buffer.name]) for buffer in split.spec.buffers)
        spec = replace(split.spec, tensors=tensors, buffers=buffers)
        self.replica = Replica(self._module, lay_out(spec, 1), spec)

    def _local(self, shard: TensorShard) -> Tensor:
        return shard.value if shard.is_held else torch.empty(0, dtype=shard.dtype, device=self.mesh.device)

    @staticmethod
    def _watch(parameter: Tensor) -> dirty_tracking.Alias:
        alias = dirty_tracking.aliases[id(parameter)] = dirty_tracking.Alias(parameter)
        return alias

    def _read_stamps(self, indices: Iterable[int]) -> list[dirty_tracking.WriteStamp]:
        """Return the address and the write counters of these parameters, or `()` for one that this rank lacks."""
        shards = self.split.shards
        stamps: list[dirty_tracking.WriteStamp] = []
        with torch._C.DisableTorchFunctionSubclass():
            for index in indices:
                if shards[index].regions[self.mesh.rank] is None:
                    stamps.append(())
                    continue
                # A DTensor, its local tensor and its `.data` each count their own writes.
                whole = shards[index].parameter
                local = whole if type(whole) is nn.Parameter else to_local(whole)
                alias = self._aliases[index]
                stamps.append((local.data_ptr(), local._version, whole._version, alias.values._version, alias.writes))
        return stamps

    def write_stamps(self) -> list[dirty_tracking.WriteStamp]:
        """Return values that change whenever a parameter is written to, also through a NumPy view."""
        for alias in self._aliases:
            if alias.exposed_hash is not None:
                alias.check_exposed()
        return self._read_stamps(range(len(self.parameters)))

    def mark_written(self, indices: Sequence[int]) -> None:
        """Record that paceline has changed these parameters. Autograd must notice that, but it is not an edit."""
        torch.autograd.graph.increment_version([self.split.shards[index].parameter for index in indices])
        for index, stamp in zip(indices, self._read_stamps(indices), strict=True):
            self._stamps[index] = stamp

    # Optimizer state --------------------------------------------------------------------------------------------------

    def trained(self, optimizer_index: int) -> list[int]:
        """Return the indices of the parameters that an optimizer trains."""
        return list(self._trained[optimizer_index].values())

    def _custom_of(self, index: int) -> CustomOptimizer | None:
        """A frozen parameter has no optimizer in the spec, but a custom one may keep state for it."""
        return next((each for each in self.custom.values() if self.split.shards[index] in each.shards), None)

    def state_placement(self, index: int, shard: TensorShard) -> TensorShard:
        """Return which ranks hold the state of a parameter that is placed like `shard`."""
        custom = self._custom_of(index)
        if custom is None or custom.coupling is None:
            return shard
        regions = (Region.whole(shard.shape),) * self.mesh.size
        return TensorShard(shard.name, shard.shape, shard.dtype, regions, self.mesh)

    def state(self, index: int) -> State:
        if (custom := self._custom_of(index)) is not None:
            return custom.state(self.split.shards[index])
        optimizer = self.optimizers[self.split.spec.tensors[index].optimizer_index]
        found: State = optimizer.state.get(self.parameters[index], {})
        return found

    def state_bytes(self) -> int:
        """Return the memory that the optimizer state takes on this rank's device."""
        tensors = {
            f"{index} {key}": value
            for optimizer_index in range(len(self.optimizers))
            for index in self.trained(optimizer_index)
            for key, value in self.state(index).items()
            if isinstance(value, torch.Tensor) and value.device.type == self.mesh.device.type
        }
        return sum(each.nbytes for each in scratch.without_files(tensors).values())

    def set_state(self, index: int, state: State) -> None:
        """Replace a parameter's optimizer state. Of tensors with the whole shape, keep this rank's elements."""
        shard, own = self.split.shards[index], self.parameters[index]
        if (custom := self._custom_of(index)) is not None:
            custom.set_state(shard, state)
            return
        states = self.optimizers[self.split.spec.tensors[index].optimizer_index].state
        states.pop(own, None)
        if state and shard.region is not None:
            for key, value in state.items():
                if is_per_element(key, value):
                    is_whole = value.shape == shard.shape != own.shape
                    value = (shard.region.take(value).clone() if is_whole else value).to(own.device)
                states[own][key] = value

    # Steps ------------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def with_gradients(self, optimizer_index: int) -> Iterator[None]:
        """Share the script's gradients for this block only, so that `zero_grad` frees them."""
        indices = self._trained[optimizer_index]
        for shard, gradient in local_gradients(indices).items():
            self.parameters[indices[shard]].grad = gradient if gradient.layout is torch.strided else gradient.to_dense()
        try:
            yield
        finally:
            for parameter in self.parameters:
                parameter.grad = None

    def first_nonfinite(self, optimizer_index: int) -> str | None:
        """Return the name of a local gradient that is not finite, or None. Call this outside `with_gradients`."""
        gradients = local_gradients(self._trained[optimizer_index])
        if self.split.finite_gradients.check(list(gradients.values())):
            return None
        with self.with_gradients(optimizer_index):
            return self.replica.first_nonfinite(None, optimizer_index)

    @torch.no_grad()
    def step(self, optimizer_index: int, max_norm: float | None, max_value: float | None) -> float | None:
        """Clip and step. All ranks call this. Return the norm of the whole gradient if `max_norm` is set."""
        gradients, norm = self._gradients(optimizer_index), None
        if max_norm:
            counted = [g for index, g in gradients.items() if self.split.shards[index].is_primary]
            norm = total_norm(self.mesh.all_gather("gradient norm", norms_of(counted)), 2.0)
        clip_(gradients.values(), norm, max_norm, max_value or None)
        if (custom := self.custom.get(optimizer_index)) is None:
            step_optimizer(self.optimizers[optimizer_index])
        elif custom.step({self.split.shards[index]: gradient for index, gradient in gradients.items()}):
            self._follow_script()
        self.mark_written(list(gradients))
        return norm

    def _gradients(self, optimizer_index: int) -> dict[int, Tensor]:
        return {i: gradient for i in self.trained(optimizer_index) if (gradient := self.parameters[i].grad) is not None}


def copy_optimizer(optimizer: Optimizer, replacements: Mapping[int, nn.Parameter]) -> Optimizer:
    """Return an optimizer with the same settings and no state. `replacements` is keyed by the old parameters' ids."""
    duplicate = object.__new__(type(optimizer))
    vars(duplicate).update(vars(optimizer), state=defaultdict(dict))
    vars(duplicate).pop("step", None)  # A scheduler's wrapper is bound to the original.
    duplicate.param_groups = [
        group | {"params": [replacements[id(parameter)] for parameter in group["params"]]}
        for group in optimizer.param_groups
    ]
    return duplicate


def copy_hyperparameters(optimizers: Sequence[Optimizer], copies: Sequence[Optimizer]) -> None:
    """Give the copies the current settings of each param group."""
    for optimizer, duplicate in zip(optimizers, copies, strict=True):
        for group, other in zip(optimizer.param_groups, duplicate.param_groups, strict=True):
            other.update(group, params=other["params"])
