"""One rank's share of a split model as an ordinary model, with optimizers that step it.

A split model's parameters are spread over the ranks of a worker. A *shard* (`ParameterShard`) stands for one parameter.
Every rank has the same list of shards, and holds all, some or none of the elements of each. An `index` in this module
is a position in that list. Each parameter exists as up to three objects, which share their memory:

- `shard.handle` is what the script and its optimizers hold.
- `shard.parameter` is what the model computes with. It has the gradient, and may be a DTensor.
- `RankShards.parameters[index]` is a plain tensor of this rank's elements. A copy of the script's optimizer steps it.

`split.spec` describes the unsplit model, and `spec.tensors[index]` has a parameter's shape, optimizer and param group.
Parameters can move to other ranks during a run, as when a pipeline rebalances its stages.

`SplitExchange` in `worker.py` creates one `RankShards` in `prepare()`. In each `optimizer.step()`, every rank calls
`refresh`, `check_identity` and `first_nonfinite`, and then `step` inside `with_gradients`.

`shard.parameter` and the plain tensor share their values, but not their version counters, by which PyTorch notices
in-place writes. A write through one of them is therefore reported to the other:

- A step writes to the plain tensor. `mark_written` raises the version of `shard.parameter`, so that autograd notices.
- The script may edit a weight, as with `p.data.clamp_(-1, 1)`. `refresh` raises the version of the plain tensor. By
  that, `replica` finds the edits that must be sent on to the copies of the model outside this rank.

The script's edits are found by *stamps*. A parameter's stamp is a tuple of its address and all of its write counters.
"""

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
from paceline.model import dirty_tracking, scratch
from paceline.model.gradient_norms import norms_of
from paceline.model.layout import lay_out
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.optimizer_state import State, is_per_element
from paceline.model.spec import FROZEN
from paceline.split.exchange.custom_optimizer import CustomOptimizer
from paceline.split.region import Region
from paceline.split.shards import ParameterShard, TensorShard, local_gradients, to_local
from paceline.split.split_model import SplitModel, combine_norms
from paceline.train.exchange.optimizer_control import clip_, step_optimizer
from paceline.utils.torch_private import DisableTorchFunctionSubclass, get_version, own_buffers
from paceline.workers.local_sgd.anchor import parent_module

# Each step reads these for every tensor, and `map` with an `attrgetter` does so without a Python call.
_flags_of = attrgetter("parameter.dtype", "parameter.requires_grad")
_regions_of = attrgetter("regions")


class RankShards:
    """Plain tensors that share the memory of this rank's shards, and are empty where it holds nothing.

    Stepping these avoids DTensor's dispatch, allows fused kernels, and lets code for unsplit models run unchanged.

    Args:
        split: The split model, with the script's optimizers. Those that are copied lose their state to the copies.
        custom: By optimizer index, the optimizers that cannot be copied, and so step as the script's own objects.

    Attributes:
        parameters: The plain tensor of each shard.
        optimizers: Copies of the script's optimizers over `parameters`, which own the optimizer state. For a custom
            optimizer, this list has the script's object.
        replica: Presents `parameters` and the buffers to the code that handles an unsplit model.
        placement: Copies of the shards as of the last `refresh`. Tensors may have moved between the ranks since.
    """

    replica: Replica
    placement: list[ParameterShard]
    _regions: list[object]
    """Which elements of each parameter and buffer every rank held when `replica` was built."""

    def __init__(self, split: SplitModel, custom: Mapping[int, CustomOptimizer] | None = None) -> None:
        self.split = split
        self.mesh = split.mesh
        self.custom = custom or {}
        self.parameters = [nn.Parameter(self._local(shard).data, requires_grad=False) for shard in split.shards]
        replacements = {id(shard.handle): own for shard, own in zip(split.shards, self.parameters, strict=True)}
        self.optimizers = [
            optimizer if optimizer_index in self.custom else copy_optimizer(optimizer, replacements)
            for optimizer_index, optimizer in enumerate(split.optimizers)
        ]
        self._take_over_state()
        self._trained = self._find_trained()
        """For each optimizer, the shards that it trains, with their indices."""

        self._module = nn.Module()
        """Has the plain tensors under their names in the script's model. It never computes anything."""
        for shard, own in zip(split.shards, self.parameters, strict=True):
            parent, attribute = parent_module(self._module, shard.name)
            parent.register_parameter(attribute, own)
        self._buffer_owners = [parent_module(self._module, buffer.name) for buffer in split.buffers]

        self._aliases = [self._new_alias(shard.parameter) for shard in split.shards]
        """For each parameter, the counters of the script's writes through `.data`. See `_new_alias`."""
        self._stamps = self._read_stamps(range(len(self.parameters)))
        """Each parameter's stamp as last seen. If its current stamp differs, the script has written to it."""
        self._flags: list[tuple[torch.dtype, bool]] = []
        """Each parameter's dtype and `requires_grad` at the last `refresh`."""
        self._is_identity_checked = False
        """Whether `check_identity` has passed since the plain tensors last got other flags or other memory."""
        self._follow_script()
        self._build_replica()
        # Only machines and pipelines have a `shared` model. Its `moves` hands parameters from one rank to another.
        if split.shared is not None:
            split.shared.moves.on_released = self._free_departing

    def _take_over_state(self) -> None:
        """Move any state that the script's optimizers already have to their copies."""
        split = self.split
        for index, shard in enumerate(split.shards):
            if self._custom_of(index) is None:
                optimizer = split.optimizers[split.spec.tensors[index].optimizer_index]
                state = optimizer.state.get(shard.handle, {})
                local = {key: to_local(value) if isinstance(value, Tensor) else value for key, value in state.items()}
                self.set_state(index, local)
        for optimizer_index, optimizer in enumerate(split.optimizers):
            if optimizer_index not in self.custom:
                optimizer.state = defaultdict(dict)

    def _find_trained(self) -> list[dict[ParameterShard, int]]:
        trained: list[dict[ParameterShard, int]] = [{} for _ in self.optimizers]
        for index, (shard, tensor) in enumerate(zip(self.split.shards, self.split.spec.tensors, strict=True)):
            if tensor.group != FROZEN:
                trained[tensor.optimizer_index][shard] = index
        return trained

    # Following the script's objects -----------------------------------------------------------------------------------

    def refresh(self) -> bool:
        """Take over the script's changes, and return whether tensors have moved between ranks."""
        self._follow_script()
        has_moved = self._read_regions() != self._regions
        if has_moved:
            self._build_replica()
        return has_moved

    def check_identity(self) -> None:
        """Raise ModelError if the parameters are not the same kind of tensors as in `prepare()`.

        That is so if the last `refresh` has found one unfrozen, moved to another device or resized.
        """
        # `replica` checks the plain tensors. The script cannot reach those, so an earlier result usually still holds.
        if not self._is_identity_checked:
            self.replica.check_identity()
            self._is_identity_checked = True

    def _read_regions(self) -> list[object]:
        return list(map(_regions_of, [*self.split.shards, *self.split.buffers]))

    def _free_departing(self) -> None:
        """Let go of the weights that are leaving this rank, whose plain tensors and aliases would keep their memory.

        This cannot wait for `refresh`, because the weights that take their place arrive before it.
        """
        for index, (shard, own) in enumerate(zip(self.split.shards, self.parameters, strict=True)):
            has_left = own.numel() and not shard.parameter.numel()
            if has_left:
                own.data = own.new_empty(0)
                self._stamps[index] = ()
                self._aliases[index] = self._new_alias(shard.parameter)

    def _follow_script(self) -> None:
        """Bring the plain tensors and the optimizers' copies up to date with the script's objects."""
        copy_hyperparameters(self.split.optimizers, self.optimizers)
        self._follow_flags()
        self._follow_writes()
        for buffer, (parent, attribute) in zip(self.split.buffers, self._buffer_owners, strict=True):
            own_buffers(parent)[attribute] = self._local(buffer)

    def _follow_flags(self) -> None:
        """Copy each parameter's `requires_grad`. Raises ModelError if one has another dtype.

        That is only a last guard: `model.half()` raises in the call itself, in `split/whole/model.py`.
        """
        with DisableTorchFunctionSubclass():  # A quantized weight would run Python for each attribute.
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
        """Raise the version of each plain tensor whose parameter the script has written to."""
        for index, stamp in enumerate(self._read_stamps(range(len(self.parameters)))):
            if stamp == self._stamps[index]:
                continue
            has_new_address = stamp[:1] != self._stamps[index][:1]  # A slice, because a stamp may be empty.
            if has_new_address:
                self._follow_new_memory(index)
            torch.autograd.graph.increment_version(self.parameters[index])
            self._stamps[index] = self._read_stamps([index])[0]  # It is read again, because a new alias changes it.

    def _follow_new_memory(self, index: int) -> None:
        """Point a plain tensor and its alias at the parameter's memory, as after its arrival from another rank."""
        shard = self.split.shards[index]
        self.parameters[index].data = self._local(shard)
        self._aliases[index] = self._new_alias(shard.parameter)
        self._is_identity_checked = False

    def _build_replica(self) -> None:
        """Record where the tensors are, and describe this rank's elements as a model with the local shapes."""
        split = self.split
        self.placement = [copy.copy(shard) for shard in split.shards]
        self._regions = self._read_regions()
        shapes = {shard.name: tuple(self._local(shard).shape) for shard in [*split.shards, *split.buffers]}
        tensors = tuple(replace(tensor, shape=shapes[tensor.name]) for tensor in split.spec.tensors)
        buffers = tuple(replace(buffer, shape=shapes[buffer.name]) for buffer in split.spec.buffers)
        spec = replace(split.spec, tensors=tensors, buffers=buffers)
        layout = lay_out(spec, shards=1)  # A layout spreads a model over parameter servers, here over a single one.
        self.replica = Replica(self._module, layout, spec)

    def _local(self, shard: TensorShard) -> Tensor:
        """Return this rank's elements of a tensor, which may be none."""
        return shard.value if shard.is_held else torch.empty(0, dtype=shard.dtype, device=self.mesh.device)

    @staticmethod
    def _new_alias(parameter: Tensor) -> dirty_tracking.Alias:
        """Return a new *alias*, which counts the writes through `parameter.data` that the parameter's version misses.

        paceline patches `.data` to look the alias up in `dirty_tracking.aliases`. The caller must keep the alias,
        because that dictionary holds it only weakly. Each kind of write then raises one counter:

            p.mul_(2)         the version of `p`
            p.data.mul_(2)    the version of `alias.values`, the tensor of which the patched `.data` returns views
            p.data = other    `alias.writes`
        """
        alias = dirty_tracking.Alias(parameter)
        dirty_tracking.aliases[id(parameter)] = alias
        return alias

    def _read_stamps(self, indices: Iterable[int]) -> list[dirty_tracking.WriteStamp]:
        """Return each parameter's stamp: its address and then its write counters, or `()` if this rank lacks it."""
        shards = self.split.shards
        stamps: list[dirty_tracking.WriteStamp] = []
        with DisableTorchFunctionSubclass():
            for index in indices:
                if shards[index].regions[self.mesh.rank] is None:
                    stamps.append(())
                    continue
                # A DTensor and its local tensor each have a version of their own.
                whole = shards[index].parameter
                local = whole if type(whole) is nn.Parameter else to_local(whole)
                alias = self._aliases[index]
                stamp = (
                    local.data_ptr(),
                    get_version(local),
                    get_version(whole),
                    get_version(alias.values),
                    alias.writes,
                )
                stamps.append(stamp)
        return stamps

    def write_stamps(self) -> list[dirty_tracking.WriteStamp]:
        """Return the current stamps. `stage_files.py` compares them to see that no weight changed during a save.

        Unlike `refresh`, this also looks for writes through a NumPy view, which raise no counter by themselves.
        """
        for alias in self._aliases:
            has_numpy_view = alias.exposed_hash is not None
            if has_numpy_view:
                alias.check_exposed()  # This hashes the values, and raises `alias.writes` if they have changed.
        return self._read_stamps(range(len(self.parameters)))

    def mark_written(self, indices: Sequence[int]) -> None:
        """Record that paceline has changed these parameters through their plain tensors.

        Autograd must notice that, as after any in-place operation. `refresh` must not take it for the script's edit.
        """
        torch.autograd.graph.increment_version([self.split.shards[index].parameter for index in indices])
        for index, stamp in zip(indices, self._read_stamps(indices), strict=True):
            self._stamps[index] = stamp

    # Optimizer state --------------------------------------------------------------------------------------------------

    def trained(self, optimizer_index: int) -> list[int]:
        """Return the indices of the parameters that an optimizer trains."""
        return list(self._trained[optimizer_index].values())

    def _custom_of(self, index: int) -> CustomOptimizer | None:
        """Return the custom optimizer that has this parameter, if any.

        The spec cannot tell, because it gives a frozen parameter no optimizer. A custom one may keep state for it.
        """
        for custom in self.custom.values():
            if self.split.shards[index] in custom.shards:
                return custom
        return None

    def state_placement(self, index: int, shard: TensorShard) -> TensorShard:
        """Return which ranks hold the state of a parameter that is placed like `shard`."""
        custom = self._custom_of(index)
        if custom is None or custom.coupling is None:  # Each tensor is updated by itself, and its state stays with it.
            return shard
        # With a `coupling`, the update of one tensor may depend on others, so every rank holds all of the state.
        regions = (Region.whole(shard.shape),) * self.mesh.size
        return TensorShard(name=shard.name, shape=shard.shape, dtype=shard.dtype, regions=regions, mesh=self.mesh)

    def state(self, index: int) -> State:
        """Return this rank's optimizer state of a parameter. It is empty if there is none."""
        custom = self._custom_of(index)
        if custom is not None:
            return custom.state(self.split.shards[index])
        optimizer = self.optimizers[self.split.spec.tensors[index].optimizer_index]
        found: State = optimizer.state.get(self.parameters[index], {})
        return found

    def state_bytes(self) -> int:
        """Return the memory that the optimizer state takes on this rank's device."""
        tensors: dict[str, Tensor] = {}
        for optimizer_index in range(len(self.optimizers)):
            for index in self.trained(optimizer_index):
                for key, value in self.state(index).items():
                    if isinstance(value, Tensor) and value.device.type == self.mesh.device.type:
                        tensors[f"{index} {key}"] = value
        in_memory = scratch.without_files(tensors)  # A tensor that maps a file takes no memory of its own.
        return sum(each.nbytes for each in in_memory.values())

    def set_state(self, index: int, state: State) -> None:
        """Replace a parameter's optimizer state. Of tensors with the whole shape, keep this rank's elements."""
        shard = self.split.shards[index]
        custom = self._custom_of(index)
        if custom is not None:
            custom.set_state(shard, state)
            return

        own = self.parameters[index]
        states = self.optimizers[self.split.spec.tensors[index].optimizer_index].state
        states.pop(own, None)
        if not state or shard.region is None:  # A rank without elements keeps no state.
            return
        holds_only_part = own.shape != shard.shape
        for key, value in state.items():
            if is_per_element(key, value):
                if holds_only_part and value.shape == shard.shape:
                    value = shard.region.take(value).clone()  # A view would keep the whole tensor's memory.
                value = value.to(own.device)
            states[own][key] = value

    # Steps ------------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def with_gradients(self, optimizer_index: int) -> Iterator[None]:
        """Give the plain tensors the script's gradients. They last for this block only, so `zero_grad` frees them."""
        index_by_shard = self._trained[optimizer_index]
        for shard, gradient in local_gradients(index_by_shard).items():
            own = self.parameters[index_by_shard[shard]]
            own.grad = gradient if gradient.layout is torch.strided else gradient.to_dense()
        try:
            yield
        finally:
            for parameter in self.parameters:
                parameter.grad = None

    def first_nonfinite(self, optimizer_index: int) -> str | None:
        """Return the name of a local gradient that is not finite, or None. Call this outside `with_gradients`."""
        gradients = local_gradients(self._trained[optimizer_index])
        are_all_finite = self.split.finite_gradients.check(list(gradients.values()))
        if are_all_finite:
            return None
        # Only a step with a bad gradient pays for finding its name.
        with self.with_gradients(optimizer_index):
            return self.replica.first_nonfinite(optimizer_index=optimizer_index)

    @torch.no_grad()
    def step(self, optimizer_index: int, max_norm: float | None, max_value: float | None) -> float | None:
        """Clip this rank's gradients, and step its tensors. All ranks call this, inside `with_gradients`.

        Args:
            optimizer_index: The optimizer that steps.
            max_norm: The limit on the L2 norm over all ranks, if the script's clipping has been left to the step.
            max_value: Likewise, the limit on each element.

        Returns:
            The norm over all ranks if `max_norm` is set, and otherwise None.
        """
        gradients = self._gradients(optimizer_index)
        norm = None
        if max_norm:
            # Elements that several ranks hold count only on the first of those, their primary.
            counted = [gradient for index, gradient in gradients.items() if self.split.shards[index].is_primary]
            norm = combine_norms(self.mesh.all_gather("gradient norm", norms_of(counted)), norm_type=2.0)
        clip_(gradients.values(), norm=norm, max_norm=max_norm, max_value=max_value or None)

        custom = self.custom.get(optimizer_index)
        if custom is None:
            step_optimizer(self.optimizers[optimizer_index])
        else:
            has_new_memory = custom.step({self.split.shards[index]: gradient for index, gradient in gradients.items()})
            if has_new_memory:  # The plain tensors still view the old memory.
                self._follow_script()
        self.mark_written(list(gradients))
        return norm

    def _gradients(self, optimizer_index: int) -> dict[int, Tensor]:
        """Return the gradients of an optimizer's plain tensors, by index."""
        gradients: dict[int, Tensor] = {}
        for index in self.trained(optimizer_index):
            gradient = self.parameters[index].grad
            if gradient is not None:
                gradients[index] = gradient
        return gradients


def copy_optimizer(optimizer: Optimizer, replacements: Mapping[int, nn.Parameter]) -> Optimizer:
    """Return an optimizer with the same settings and no state. `replacements` is keyed by the old parameters' ids."""
    duplicate = object.__new__(type(optimizer))
    vars(duplicate).update(vars(optimizer), state=defaultdict(dict))
    vars(duplicate).pop("step", None)  # A scheduler wraps `step`, and its wrapper would step the original.
    duplicate.param_groups = [
        group | {"params": [replacements[id(parameter)] for parameter in group["params"]]}
        for group in optimizer.param_groups
    ]
    return duplicate


def copy_hyperparameters(optimizers: Sequence[Optimizer], copies: Sequence[Optimizer]) -> None:
    """Give the copies the current settings of each param group, such as the learning rate that a scheduler has set."""
    for optimizer, duplicate in zip(optimizers, copies, strict=True):
        for group, other in zip(optimizer.param_groups, duplicate.param_groups, strict=True):
            other.update(group, params=other["params"])
