"""`WholeParameter`, which the script's own parameter objects become when the model is split."""

import contextlib
import copy
import functools
import math
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.hooks import RemovableHandle

from paceline.errors import ModelError
from paceline.model.dirty_tracking import PLAIN_DATA
from paceline.model.stand_in import StandIn, with_memory
from paceline.model.tensor_bytes import is_own_hook
from paceline.split.leaves import WithValues, accumulation_hooks, add_hook
from paceline.split.link_mesh import LinkMesh
from paceline.split.shards import ParameterShard, to_local
from paceline.split.whole import reach
from paceline.split.whole.hooks import ScriptHook
from paceline.split.whole.scope import is_using_shards, using_shards
from paceline.split.whole.tensor import BEFORE_PREPARE, WholeTensor
from paceline.split.whole.values import SplitValues
from paceline.utils.torch_private import (
    DisableTorchFunctionSubclass,
    TensorBase,
    backward_hooks,
    post_accumulate_grad_hooks,
    tree_map_only,
    version_of,
)

plainly = DisableTorchFunctionSubclass

_METADATA = frozenset(
    {"__get__", "__set__", "__len__", "size", "dim", "numel", "element_size", "is_floating_point", "is_complex"}
    | {"register_hook", "register_post_accumulate_grad_hook", "retain_grad", "__dir__"}
)
"""The functions that the script's object answers by itself, because it has the whole shape."""

_VIEW_PROPERTIES = frozenset({"T", "mT", "H", "mH", "real", "imag"})


class Gradients(Protocol):
    """What a `Binding` needs from the whole model. It keeps these tables, so a step need not visit each binding.

    Attributes:
        has_gradient: Whether a parameter's pipeline stage has a gradient. It lacks those that the ranks must ask for.
        views: The `.grad` objects that the script has been given.
        assigned: By binding and attribute, a plain tensor that the script has assigned to `.data` or `.grad`, and its
            version at that time. The tensor has the original's version counter, but not its memory.
    """

    bindings: dict[ParameterShard, Binding]
    has_gradient: dict[Binding, bool]
    views: dict[Binding, weakref.ref[WholeGradient]]
    assigned: dict[tuple[Binding, str], tuple[Tensor, int]]

    def find_gradients(self) -> None:
        """Complete `has_gradient`."""

    def average_over_batch(self, name: str, gradient: Tensor) -> None:
        """Replace a gradient by its weighted mean over the fsdp ranks."""

    def on_whole_gradient(self, shard: ParameterShard, hook: Callable[[Tensor], Any], gradient: Tensor) -> Any:
        """Call the script's hook for a gradient that the model has computed."""


class Binding:
    """Connects the script's parameter object, `shard.handle`, to the shard that the model trains.

    Attributes:
        script_class: The class that the script's object has while it is open.
        is_open: Whether the script's object is an ordinary parameter for now, with a gathered copy.
        is_gradient_edited: Is set whenever the script writes to this rank's part of the gradient.
    """

    def __init__(self, shard: ParameterShard, gradients: Gradients) -> None:
        self.shard = shard
        self._gradients = gradients
        self.is_open = self.is_gradient_edited = False
        self.values = SplitValues(shard.name, shard, shard.parameter)
        handle = shard.handle
        self.script_class = type(shard.handle)
        vars(shard.parameter).update(vars(handle) | vars(shard.parameter))
        after_accumulation = post_accumulate_grad_hooks(handle) or {}
        before_accumulation = backward_hooks(handle) or {}
        for key, hook in before_accumulation.items():
            _, before_accumulation[key] = self.hook_shard(hook)
        for hook in after_accumulation.values():
            if not is_own_hook(hook):
                self.hook_accumulation(hook)
        after_accumulation.clear()
        self.close()
        add_hook(handle, Tensor.register_post_accumulate_grad_hook, self._take_gradient)

    @property
    def model_shards(self) -> list[ParameterShard]:
        """The shards of all parameters of the model."""
        return list(self._gradients.bindings)

    # The two states of the script's object ----------------------------------------------------------------------------

    def close(self) -> None:
        """Make the script's object a stand-in. Its one element is NaN, in case native code reads past the subclass."""
        shard = self.shard
        handle = self.shard.handle
        shard.parameter.requires_grad = handle.requires_grad
        handle.grad = None
        with torch.inference_mode(False):
            blank = torch.tensor(math.nan if shard.dtype.is_floating_point else 0, dtype=shard.dtype, device="cpu")
            PLAIN_DATA.__set__(handle, blank.to(shard.mesh.device).expand(shard.shape))
        stand_in = _QUANTIZED.get(self.script_class.__name__, WholeParameter)
        vars(handle)["binding"] = self
        handle.__class__ = stand_in
        self.is_open = False

    def open(self) -> None:
        """Make the script's object an ordinary parameter, with gathered copies of the values and the gradient."""
        values = self.values.gather()
        gradient = self.gradient
        self.open_with(values, None if gradient is None else gradient.source.gather())

    def open_with(self, values: Tensor, whole_gradient: Tensor | None) -> None:
        """Make the script's object an ordinary parameter that uses the memory of these tensors."""
        handle = self.shard.handle
        handle.__class__ = self.script_class
        self.is_open = True
        del vars(handle)["binding"]
        PLAIN_DATA.__set__(handle, values)
        handle.requires_grad = self.shard.parameter.requires_grad
        handle.grad = whole_gradient

    # Assignments ------------------------------------------------------------------------------------------------------

    def assign(self, value: Tensor) -> None:
        """Carry out `parameter.data = value`. Earlier views keep the old values, as they do in one process."""
        if not self._is_view_of(self.values, value, ".data"):
            self.shard.mesh.backlog.drain()
            old = self.values
            self.values = SplitValues(self.shard.name, self.shard, self.shard.parameter)
            old.detach()
            WholeTensor(self.values).copy_(value.detach())
            self._watch("data", value)

    def take_requantized(self, other: Tensor) -> bool:
        """Take the values and scales of a quantized weight's successor, such as a merged one. Return whether it is."""
        handle: Any = self.shard.handle
        if not isinstance(handle, _QuantizedParameter) or type(other) is not self.script_class or is_using_shards():
            return False
        self.assign(other.data)
        for key, value in vars(other).items():  # `CB` is a second reference to the values.
            setattr(handle, key, self.shard.parameter.data if key == "CB" else value)
        return True

    def has_gradient(self) -> bool:
        """Return whether any rank has a gradient, which may need a collective. The backlog must be settled."""
        shard = self.shard
        if len(shard.holders) == shard.mesh.size:
            return shard.parameter.grad is not None
        if self not in self._gradients.has_gradient:
            self._gradients.find_gradients()
        return self._gradients.has_gradient[self]

    def _known_gradient(self) -> WholeGradient | None:
        """Return the `.grad` object that the script still holds, if any."""
        reference = self._gradients.views.get(self)
        return None if reference is None else reference()

    @property
    def gradient(self) -> WholeGradient | None:
        shard = self.shard
        shard.mesh.backlog.settle()
        if not self.has_gradient():
            return None
        own = shard.parameter.grad
        if own is not None and own.is_sparse:
            own = shard.parameter.grad = own.to_dense()
        if (known := self._known_gradient()) is None or known.source.tensor is not own:
            known = WholeGradient(SplitValues(f"the gradient of {shard.name}", copy.copy(shard), own))
            known.binding = self
            known.source.is_gradient = True
            known.source.on_write = functools.partial(setattr, self, "is_gradient_edited", True)
            self._gradients.views[self] = weakref.ref(known)
        return known

    @gradient.setter
    def gradient(self, value: Tensor | None) -> None:
        self.shard.mesh.backlog.settle()
        if value is None:
            self.drop_gradient()
            return
        self.shard.mesh.backlog.is_accumulating = False
        known = self._known_gradient()
        source = None if known is None else known.source
        if self._is_view_of(source, value, ".grad") and known is self.gradient:
            return
        self._gradients.views.pop(self, None)
        self._gradients.has_gradient[self] = True
        self.shard.gradient = torch.empty_like(self.shard.value)
        self._watch("grad", value)
        if (gradient := self.gradient) is not None:
            gradient.copy_(value.detach())

    def drop_gradient(self) -> None:
        """Carry out `parameter.grad = None`. The backlog must be settled."""
        self.shard.mesh.backlog.is_accumulating = False
        self.shard.mesh.backlog.incomplete.discard(id(self.shard.parameter))
        self.shard.parameter.grad = None
        self._gradients.has_gradient[self] = False
        self._gradients.views.pop(self, None)
        self._gradients.assigned.pop((self, "grad"), None)

    def store_gradient(self, whole: Tensor | None) -> None:
        """Replace the gradient by a plain tensor that all ranks have, without communication."""
        self.gradient = None
        self._gradients.has_gradient[self] = self.is_gradient_edited = whole is not None
        region = self.shard.region
        if whole is not None and region is not None:
            self.shard.gradient = region.take(whole.detach().to_dense()).clone(memory_format=torch.contiguous_format)

    def assign_gradient_data(self, view: WholeGradient, value: Tensor) -> None:
        """Carry out `view.data = value`."""
        if not self._is_view_of(old := view.source, value, ".grad.data"):
            view.source = copy.copy(old)
            old.detach()
            view.copy_(value.detach())
            self._watch("grad", value)

    def _watch(self, attribute: str, value: Tensor | None) -> None:
        self._gradients.assigned.pop((self, attribute), None)
        if type(value) is Tensor and value.layout is torch.strided and not value.is_inference():
            probe = value.detach()  # shares the version counter
            PLAIN_DATA.__set__(probe, value.new_empty(0))
            self._gradients.assigned[self, attribute] = probe, version_of(probe)

    def check_fits(self, value: Tensor, attribute: str) -> None:
        """Raise ModelError unless the value has the parameter's shape and dtype."""
        shard = self.shard
        if value.shape != shard.shape or value.dtype != shard.dtype:
            raise ModelError(
                f"{shard.name}{attribute} is assigned a {value.dtype} tensor of shape {tuple(value.shape)}, but the "
                f"parameter was split as {shard.dtype} of shape {shard.shape}",
                BEFORE_PREPARE,
            )

    def _is_view_of(self, source: SplitValues | None, value: Tensor, attribute: str) -> bool:
        """Check an assigned value, and return whether the assignment changes nothing."""
        self.check_fits(value, attribute)
        view = value.detach()
        return isinstance(view, WholeTensor) and view.source is source and view.covers_source

    # Autograd ---------------------------------------------------------------------------------------------------------

    def operand(self) -> Tensor:
        """Return the tensor on which an operation on the parameter runs."""
        shard = self.shard
        is_recorded = torch.is_grad_enabled() and shard.parameter.requires_grad
        if is_using_shards() or (is_recorded and shard.is_replicated):
            return shard.parameter
        if not is_recorded:
            return WholeTensor(self.values)
        with plainly():
            return WithValues.apply(Tensor.requires_grad_(shard.handle), lambda: WholeTensor(self.values))

    def hook_shard(self, hook: Callable[[Tensor], Any]) -> tuple[RemovableHandle, Callable[[Tensor], Any]]:
        """Call a gradient hook of the script for the gradients that the model's own layers compute.

        Returns:
            Its handle, and the hook for the script's object, which gets the gradients of other uses.
        """
        self.shard.mesh.backlog.drain()  # The hook must not see earlier passes.
        on_gradient = ScriptHook(functools.partial(self._gradients.on_whole_gradient, self.shard, hook))
        return add_hook(self.shard.parameter, Tensor.register_hook, on_gradient), on_gradient.along(hook)

    def hook_accumulation(self, hook: Callable[[Tensor], Any]) -> RemovableHandle:
        """Call a hook of the script whenever the shard's gradient has grown."""
        shard = self.shard
        shard.mesh.backlog.drain()
        on_gradient = ScriptHook(lambda _: hook(shard.handle))
        return add_hook(shard.parameter, Tensor.register_post_accumulate_grad_hook, on_gradient)

    def _take_gradient(self, handle: Tensor) -> None:
        """Add the gradient of a use outside the model's layers, such as a penalty, to the shard's."""
        if self.is_open:
            return
        with plainly():
            whole = TensorBase.grad.__get__(handle)
            TensorBase.grad.__set__(handle, None)
        shard = self.shard
        self._gradients.has_gradient[self] = True
        if not shard.is_replicated:  # The stage's own terms come first, whenever it computes them.
            shard.mesh.backlog.settle()
        if shard.region is None:
            return
        self._gradients.average_over_batch(shard.name, whole := whole.to_dense())
        part = shard.region.take(whole)
        earlier = shard.gradient
        if earlier is None or earlier.is_sparse:
            shard.gradient = part.clone(memory_format=torch.contiguous_format) if earlier is None else part + earlier
        else:
            earlier.add_(part)
        with contextlib.nullcontext() if shard.mesh.parallel.pipeline == 1 else using_shards():
            for hook in accumulation_hooks(shard.parameter):
                hook(shard.parameter)


class WholeGradient(WholeTensor):
    """The `.grad` of a `WholeParameter`."""

    binding: Binding

    @property
    def data(self) -> Tensor:
        return WholeTensor(self.source)

    @data.setter
    def data(self, value: Tensor) -> None:
        self.binding.assign_gradient_data(self, value)


class WholeParameter(nn.Parameter, StandIn):
    """A parameter of a split model. It has the whole shape but no memory, and computes through a `WholeTensor`."""

    binding: Binding

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        kwargs = kwargs or {}
        if name in _METADATA and getattr(getattr(func, "__self__", None), "__name__", "") not in _VIEW_PROPERTIES:
            with plainly():
                return func(*args, **kwargs)
        if func is torch.autograd.grad:
            return _differentiate(*args, **kwargs)
        if func is torch.autograd.backward and any(map(_is_shared, kwargs.get("inputs") or ())):
            return _backward_into(*args, **kwargs)
        if name in _EXPORTS:
            return getattr(args[0].detach(), name)(*args[1:], **kwargs)
        parameters: dict[int, tuple[Tensor, WholeParameter]] = {}

        def operand(parameter: WholeParameter) -> Tensor:
            found = parameter.binding.operand()
            parameters[id(found)] = found, parameter
            return found

        args, kwargs = tree_map_only(WholeParameter, operand, (args, kwargs))
        with contextlib.nullcontext() if parameters else plainly():  # It may be in a container that pytree lacks.
            result = func(*args, **kwargs)
        return parameters[id(result)][1] if id(result) in parameters else result

    @contextlib.contextmanager
    def with_memory(self) -> Iterator[Tensor]:
        operand = self.binding.operand()
        with with_memory(operand) as real:
            if isinstance(operand, WholeTensor):  # A copy lacks the attributes that a library has set on the parameter.
                vars(real).update(vars(self.binding.shard.parameter))
            yield real

    def __setattr__(self, name: str, value: Any) -> None:
        """Also give the script's own attributes to the shard, which the model's `forward` sees."""
        super().__setattr__(name, value)
        if name in vars(self) and name != "binding" and "binding" in vars(self):
            vars(self.binding.shard.parameter)[name] = value

    def __getattr__(self, name: str) -> Any:
        """Show the script an attribute that the model's `forward` has given to the shard."""
        if "binding" in vars(self) and name in (attributes := vars(self.binding.shard.parameter)):
            return attributes[name]
        raise AttributeError(f"'Parameter' object has no attribute {name!r}")

    def numel(self) -> int:
        """Trainer counts all weights at each pass, so this avoids `__torch_function__`."""
        return self.binding.shard.numel

    def detach(self) -> Tensor:
        return self.binding.shard.parameter.detach() if is_using_shards() else WholeTensor(self.binding.values)

    @property
    def data(self) -> Tensor:
        return self.binding.shard.parameter.data if is_using_shards() else WholeTensor(self.binding.values)

    @data.setter
    def data(self, value: Tensor) -> None:
        self.binding.assign(value)

    @property
    def grad(self) -> Tensor | None:
        return self.binding.shard.parameter.grad if is_using_shards() else self.binding.gradient

    @grad.setter
    def grad(self, value: Tensor | None) -> None:
        self.binding.gradient = value

    @grad.deleter
    def grad(self) -> None:
        self.binding.gradient = None

    _grad = grad

    @property
    def requires_grad(self) -> bool:
        return self.binding.shard.parameter.requires_grad

    @requires_grad.setter
    def requires_grad(self, value: bool) -> None:
        self.requires_grad_(value)

    def requires_grad_(self, requires_grad: bool = True) -> WholeParameter:
        if (shard := self.binding.shard).parameter.requires_grad != requires_grad:
            shard.mesh.backlog.drain()
        shard.parameter.requires_grad_(requires_grad)
        with plainly():
            Tensor.requires_grad_(self, requires_grad)
        return self

    def register_hook(self, hook: Callable[[Tensor], Any]) -> RemovableHandle:
        handle, for_other_uses = self.binding.hook_shard(hook)
        own: Any = add_hook(self, Tensor.register_hook, for_other_uses).hooks_dict_ref()
        own[handle.id] = own.pop(next(reversed(own)))
        handle.extra_dict_ref = (weakref.ref(own),)
        return handle

    def register_post_accumulate_grad_hook(self, hook: Callable[[Tensor], Any]) -> RemovableHandle:
        return self.binding.hook_accumulation(hook)

    def refuse_sharing(self) -> None:
        WholeTensor(self.binding.values).refuse_sharing()

    def to_local(self) -> Tensor:
        """Return this rank's elements. The layers that `tensor` has split compute with them."""
        parameter = self.binding.shard.parameter
        return parameter.to_local() if isinstance(parameter, DTensor) else parameter

    def __repr__(self) -> str:  # type: ignore[override]
        shard = self.binding.shard  # Debuggers and error messages call this on one rank, so it must not gather.
        return f"Parameter {shard.name} of a split model, with shape {shard.shape} and dtype {shard.dtype}"

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Parameter:
        return nn.Parameter(self.detach().clone(), self.requires_grad)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.__deepcopy__({}).__reduce_ex__(protocol)


class _QuantizedParameter(WholeParameter):
    """Passes for bitsandbytes' class in `isinstance`, by which Transformers counts two weights in a byte."""

    @property
    def __class__(self) -> type:
        return self.binding.script_class

    @__class__.setter
    def __class__(self, value: type) -> None:
        vars(object)["__class__"].__set__(self, value)


class Params4bit(_QuantizedParameter):
    """Stands in for bitsandbytes' class. PEFT goes by this name, and would otherwise take packed bytes for weights."""


class Int8Params(_QuantizedParameter):
    """The same for 8-bit weights."""


_QUANTIZED = {each.__name__: each for each in (Params4bit, Int8Params)}

_EXPORTS = frozenset(
    {"numpy", "__array__", "tolist", "__format__", "item", "data_ptr", "untyped_storage", "storage", "share_memory_"}
    | {"__dlpack__", "apply_", "map_"}
)
"""Methods that bypass the dispatcher, and that `WholeTensor` therefore overrides."""


def _differentiate(outputs: Any, inputs: Any, **options: Any) -> tuple[Tensor | None, ...]:
    """`torch.autograd.grad` for inputs that include the script's parameters, which the model's graph lacks."""
    shards = {index: each.binding.shard for index, each in enumerate(inputs) if isinstance(each, WholeParameter)}
    grad: Any = reach.grad
    for shard in shards.values():
        if isinstance(shard.mesh, LinkMesh) and shard.mesh.size > 1:
            grad = None if options.get("is_grads_batched") else shard.mesh.find_grad()
        is_in_graph = shard.is_replicated or shard.mesh.parallel.tensor == shard.mesh.size
        if not is_in_graph or grad is None or (options.get("create_graph") and not shard.is_replicated):
            what = f"torch.autograd.grad() cannot differentiate a split model with respect to {shard.name}"
            raise ModelError(what, "call backward() and read .grad; second derivatives need an unsplit model")
    leaves = [shards[index].parameter if index in shards else each for index, each in enumerate(inputs)]
    if shards:
        options |= {"allow_unused": True}
    found = list(grad(outputs, [*leaves, *(each.handle for each in shards.values())], **options))
    for (index, shard), direct in zip(shards.items(), found[len(leaves) :], strict=True):
        if (own := found[index]) is not None and not shard.is_replicated:
            own = SplitValues(f"the gradient of {shard.name}", shard, to_local(own)).gather()
        found[index] = reach.add_terms(own, direct)
    return tuple(found[: len(leaves)])


def _is_shared(tensor: Any) -> bool:
    """Return whether this is a weight of a pipeline, or of a model that machines share."""
    return isinstance(tensor, WholeParameter) and tensor.binding.shard.mesh.parallel.pipeline > 1


def _backward_into(outputs: Any, inputs: Any, grad_tensors: Any = None, **options: Any) -> None:
    """`backward(inputs=...)`. Autograd would skip the shared passes, because no edge leads from them to a weight."""
    bindings = [each.binding for each in inputs if isinstance(each, WholeParameter)]
    mesh = bindings[0].shard.mesh
    if not isinstance(mesh, LinkMesh) or mesh.find_grad() is None:
        reach.backward_into(outputs, inputs, bindings[0].model_shards, grad_tensors=grad_tensors, **options)
        return
    # The patched `backward` lists each weight twice: as the script's object, and as the shard that shares its `.grad`.
    shards = {each.shard.parameter for each in bindings}
    inputs = [each for each in dict.fromkeys(inputs) if each not in shards]
    for leaf, found in zip(inputs, _differentiate(outputs, inputs, grad_outputs=grad_tensors, **options), strict=True):
        if found is None:
            continue
        leaf.grad = found.clone() if leaf.grad is None else leaf.grad + found
        trained = leaf.binding.shard.parameter if isinstance(leaf, WholeParameter) else leaf
        for hook in accumulation_hooks(trained):
            if not is_own_hook(hook):
                hook(trained)
