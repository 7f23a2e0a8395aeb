"""Show the script its own parameter objects in a split model's modules, and gather them for a block of code."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from paceline.errors import ModelError
from paceline.model.passes.quantized import is_rewrapped
from paceline.model.tensor_hashes import digest_of
from paceline.split.fsdp.sharded_model import ShardedModel
from paceline.split.mesh import RankMesh
from paceline.split.region import Region
from paceline.split.shards import ParameterShard, to_local, wrap_like
from paceline.split.tensor.layers import TensorSplit
from paceline.split.whole import scope
from paceline.split.whole.listing import ParameterListing, inherits, is_ordinary
from paceline.split.whole.parameter import Binding, WholeGradient, WholeParameter
from paceline.split.whole.scope import is_using_shards, using_shards
from paceline.split.whole.tensor import BEFORE_PREPARE
from paceline.split.whole.values import WHOLE_BLOCK, copy_from_rank
from paceline.utils.torch_private import (
    CONVERT_METHOD,
    convert_tensors,
    load_state_dict_post_hooks,
    own_buffers,
    own_parameters,
    set_own_parameters,
    version_of,
)


class WholeParameters:
    """Binds the script's parameter objects that splitting has replaced. All ranks construct it.

    Args:
        splits: The layout of the parameters that `tensor` has split, by name.
    """

    def __init__(
        self,
        model: nn.Module,
        shards: Sequence[ParameterShard],
        mesh: RankMesh,
        fsdp: ShardedModel | None,
        splits: Mapping[str, TensorSplit],
    ) -> None:
        self._model = model
        self._mesh = mesh
        self._fsdp = fsdp
        self._splits = splits
        self.has_gradient: dict[Binding, bool] = {}
        self.views: dict[Binding, weakref.ref[WholeGradient]] = {}
        self.assigned: dict[tuple[Binding, str], tuple[Tensor, int]] = {}
        self.bindings = {shard: Binding(shard, self) for shard in shards if shard.handle is not shard.parameter}
        self._by_handle_id = {id(shard.handle): binding for shard, binding in self.bindings.items()}
        self._open_blocks = 0
        by_id = {id(shard.parameter): binding for shard, binding in self.bindings.items()}
        for module in model.modules():
            if own := {key: by_id[id(each)] for key, each in own_parameters(module).items() if id(each) in by_id}:
                table = _ParameterTable(own_parameters(module), own, fsdp)
                set_own_parameters(module, table)
                if type(module).__setattr__ is nn.Module.__setattr__:  # FSDP assigns attributes of other modules.
                    vars(module)["register_parameter"] = functools.partial(table.register, module)
            vars(module)[CONVERT_METHOD] = functools.partial(self._convert, module)
            # After loading, `fully_shard` adopts whatever it finds in the module.
            hooks = load_state_dict_post_hooks(module)
            hooks.update({key: using_shards()(hook) for key, hook in hooks.items()})
        # Under FSDP, the parameters that a module shows also depend on whether the model is running.
        if fsdp is None and inherits(model, "parameters") and is_ordinary(model):
            vars(model)["parameters"] = ParameterListing(model).parameters
        if inherits(model, "zero_grad"):
            vars(model)["zero_grad"] = self._zero_grad

    def _convert(self, module: nn.Module, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> nn.Module:
        """Stands in for `module._apply`, through which `to`, `cpu` and `half` pass."""
        is_moved = False
        for name, parameter in module.named_parameters(recurse=recurse):
            sample = fn(torch.empty(0, dtype=parameter.dtype, device=parameter.device))
            if sample.dtype != parameter.dtype:
                what = f"parameter {name} is converted to {sample.dtype}, and was split as {parameter.dtype}"
                raise ModelError(what, BEFORE_PREPARE)
            is_moved |= sample.device != parameter.device
        if is_moved:
            with using_shards():
                return convert_tensors(module, fn, recurse)
        for each in module.modules() if recurse else [module]:
            own_buffers(each).update(
                {key: fn(buffer) for key, buffer in own_buffers(each).items() if buffer is not None}
            )
        return module

    # Gradients --------------------------------------------------------------------------------------------------------

    def _zero_grad(self, set_to_none: bool = True) -> None:
        """Stands in for `model.zero_grad`, which would build a `WholeGradient` for each weight only to drop it."""
        if not set_to_none or is_using_shards() or self._open_blocks:
            nn.Module.zero_grad(self._model, set_to_none)
            return
        self._mesh.backlog.settle()
        self._mesh.backlog.incomplete.clear()
        for parameter in self._model.parameters():
            if (binding := self._by_handle_id.get(id(parameter))) is None:
                parameter.grad = None
            elif binding.has_gradient():
                binding.drop_gradient()

    def own_gradients(self) -> bytes:
        """Return which parameters have a gradient on this rank, for `learn_gradients`."""
        return bytes([shard.parameter.grad is not None for shard in self.bindings])

    def learn_gradients(self, by_rank: Sequence[bytes]) -> None:
        on_any_rank = map(any, zip(*by_rank, strict=True))
        self.has_gradient = dict(zip(self.bindings.values(), on_any_rank, strict=True))

    def find_gradients(self) -> None:
        """Complete `has_gradient`."""
        self.learn_gradients(self._mesh.all_gather("reading .grad", self.own_gradients()))

    def check_assigned(self) -> None:
        """Raise ModelError if the script has changed a tensor that in one process would be a parameter's memory."""
        for (binding, attribute), (probe, version) in self.assigned.items():
            if version_of(probe) != version:
                name = f"{binding.shard.name}.{attribute}"
                what = f"a tensor was changed after it was assigned to {name}, and a split model has only a copy of it"
                raise ModelError(what, f"write to {name} itself, or assign a clone()")

    def forget_gradients(self) -> None:
        """Note that pipeline stages may have gained, lost or replaced gradients. All ranks call this."""
        self.has_gradient.clear()
        self.views.clear()

    def average_over_batch(self, name: str, gradient: Tensor) -> None:
        """Replace a gradient by its weighted mean over the fsdp ranks."""
        if self._fsdp is not None:
            self._fsdp.average(f"the gradient of {name} from outside its layer", gradient)

    def on_whole_gradient(self, shard: ParameterShard, hook: Callable[[Tensor], Any], gradient: Tensor) -> Any:
        """Call the script's hook for a gradient that the model has computed."""
        if not isinstance(gradient, DTensor):
            return hook(gradient)
        split = self._splits[shard.name]
        local = to_local(gradient).contiguous()
        regions = [Region.whole(shard.shape).select(split.dim, split.ranges(rank)) for rank in range(split.ranks)]
        parts = [torch.empty_like(local) for _ in regions]
        whole = local.new_empty(shard.shape)
        dist.all_gather(parts, local, gradient.device_mesh.get_group("tensor"))
        for region, part in zip(regions, parts, strict=True):
            region.put(whole, part)
        changed = hook(whole)
        own = regions[self._mesh.index("tensor")].take(whole if changed is None else changed)
        return wrap_like(gradient, own.contiguous())

    # The block in which parameters are ordinary -----------------------------------------------------------------------

    def check_closed(self, call: str) -> None:
        """Raise ModelError inside `opened`, where the shards lack the script's latest changes."""
        if self._open_blocks:
            _refuse(call)

    @contextlib.contextmanager
    def opened(self, shards: Iterable[ParameterShard]) -> Iterator[None]:
        """Make these parameters and their gradients ordinary tensors, and write changes back afterwards."""
        chosen = set(shards)
        bindings = [each for shard, each in self.bindings.items() if shard in chosen and not each.is_open]
        self._mesh.check_in(f"worker.whole_parameters() of {len(bindings)} parameters")
        before: dict[Binding, list[str | None]] = {}
        with contextlib.ExitStack() as stack:
            stack.callback(self._close, before)
            for binding in bindings:
                binding.open()
                before[binding] = _digests(binding)
            handles = {each.shard.handle for each in bindings}
            for module in self._model.modules():
                if not handles.isdisjoint(module.parameters()):
                    stack.enter_context(module.register_forward_pre_hook(_refuse_call, prepend=True))
            # A graph from inside the block must keep the copies, because the parameters lose them.
            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda saved: saved))
            self._open_blocks += 1
            try:
                yield
            finally:
                self._open_blocks -= 1
            self._unify(before)

    @torch.no_grad()
    def _unify(self, before: Mapping[Binding, list[str | None]]) -> None:
        """Give all ranks each changed tensor of the first rank that has changed it."""
        mesh = self._mesh
        for binding in before:
            binding.check_fits(binding.shard.handle, ".data")
        own = [
            [(old != new, new) for old, new in zip(was, _digests(each), strict=True)] for each, was in before.items()
        ]
        for binding, *rows in zip(before, *mesh.all_gather("the end of worker.whole_parameters()", own), strict=True):
            handle = binding.shard.handle
            for is_gradient, column in enumerate(zip(*rows, strict=True)):
                changes, digests = zip(*column, strict=True)
                if not any(changes) or len(set(digests)) == 1:
                    continue
                source = changes.index(True)
                if is_gradient:
                    kept = torch.empty_like(handle) if handle.grad is None else handle.grad.to_dense().clone()
                    handle.grad = None if digests[source] is None else kept
                if (tensor := handle.grad if is_gradient else handle) is not None:
                    copy_from_rank(tensor, mesh, source)

    @torch.no_grad()
    def _close(self, before: Mapping[Binding, list[str | None]]) -> None:
        """This needs no communication, because after an error the other ranks may be elsewhere."""
        for binding, (values, gradient) in before.items():
            shard = binding.shard
            handle = binding.shard.handle
            now = _digests(binding)
            if handle.shape == shard.shape:
                if now[0] != values:
                    binding.values.store(handle)
                if now[1] != gradient:
                    binding.store_gradient(handle.grad)
            binding.close()


def _digests(binding: Binding) -> list[str | None]:
    handle = binding.shard.handle
    return [None if each is None else digest_of(each.detach().to_dense()) for each in (handle, handle.grad)]


def _refuse_call(module: nn.Module, _: Any) -> NoReturn:
    _refuse(f"a call of {type(module).__name__}")


def _refuse(call: str) -> NoReturn:
    what = f"{call} inside {WHOLE_BLOCK} would use the split model's shards, which get its changes only at its end"
    raise ModelError(what, "move that line after the block")


class _ParameterTable(dict[str, Any]):
    """A module's `_parameters`. It stores what the model computes with, and shows the script's object for a shard.

    A copy that FSDP has gathered shows as itself, and so does a replicated parameter while the model runs.
    """

    def __init__(self, entries: Mapping[str, Any], bindings: Mapping[str, Binding], fsdp: ShardedModel | None) -> None:
        super().__init__(entries)
        self._bindings = bindings
        self._fsdp = fsdp

    def __getitem__(self, key: str) -> Any:
        stored = dict.__getitem__(self, key)
        # A forward pass comes here for every weight, so this avoids the call of `is_using_shards`.
        if scope.depth or torch.compiler.is_compiling():
            return stored
        if (binding := self._bindings.get(key)) is None or stored is not binding.shard.parameter:
            return stored
        is_running = self._fsdp is not None and self._fsdp.is_in_call
        return stored if is_running and not isinstance(stored, DTensor) else binding.shard.handle

    def __setitem__(self, key: str, value: Any) -> None:
        binding = self._bindings.get(key)
        dict.__setitem__(self, key, binding.shard.parameter if binding and value is binding.shard.handle else value)

    def __delitem__(self, key: str) -> None:
        self._check_unbound(key)
        dict.__delitem__(self, key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401

    def items(self) -> Any:
        return dict(dict.items(self)).items() if scope.depth else {key: self[key] for key in self}.items()

    def values(self) -> Any:
        return [self[key] for key in self]

    def register(self, module: nn.Module, name: str, param: nn.Parameter | None) -> None:
        """Stands in for `module.register_parameter`, through which `module.weight = ...` passes."""
        if name in self and is_rewrapped(dict.__getitem__(self, name), param):
            return
        if name in self._bindings and param is not None and self._bindings[name].take_requantized(param):
            return
        if param is not self.get(name):
            self._check_unbound(name)
            if isinstance(param, WholeParameter):
                _refuse_replacement(param.binding)
        type(module).register_parameter(module, name, param)

    def _check_unbound(self, key: str) -> None:
        if key in self._bindings:
            _refuse_replacement(self._bindings[key])


def _refuse_replacement(binding: Binding) -> NoReturn:
    what = f"parameter {binding.shard.name} is replaced, removed or tied after the model was split"
    raise ModelError(what, f"change its values in place or through .data; {BEFORE_PREPARE}")
