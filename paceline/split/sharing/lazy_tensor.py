"""Tensors whose values are on another machine, or have not been computed yet, and that wait only when they are read.

A small output *arrives* by itself. Operations on it are recorded, and run when the script reads their result, which
any machine may do alone. A large output must be *fetched*, by all machines together. If one machine *holds* all of it,
that machine runs the operations, and sends their small results, so a loss on the logits never moves the logits.

The output of a frozen model may instead have an `Origin`. Any machine can then compute it alone, but one that never
reads it is spared the work.
"""

import contextlib
import functools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch import Tensor, nn

from paceline.errors import ScriptError
from paceline.model.passes import kernels
from paceline.model.passes.model_state import is_plain
from paceline.model.stand_in import StandIn, with_memory
from paceline.utils.torch_private import (
    DisableTorchDispatch,
    DisableTorchFunctionSubclass,
    aten_to_copy,
    disabled_torch_function,
    is_in_backward,
    make_subclass,
    make_wrapper_subclass,
    schema_of,
    tree_flatten,
    tree_leaves,
    tree_map_only,
    tree_unflatten,
)

logger = logging.getLogger(__name__)

MAX_DEPTH = 64
"""A longer chain of recorded operations, such as a running total, is evaluated, because that recurses."""

MAX_COPIED_BYTES = 1 << 20
"""A recorded operation copies its ordinary operands, which the script may change. With a larger one, it waits."""


META = torch.device("meta")


class Arrival(Protocol):
    """A message that some values depend on."""

    @property
    def has_arrived(self) -> bool: ...


class Origin(ABC):
    """Stands in `Values.arrivals` for a call that machines may skip. See `machines/turns/named_results.py`.

    Attributes:
        key: Hashes all that the values depend on.
    """

    key: str

    @property
    @abstractmethod
    def has_arrived(self) -> bool:
        """Whether operations on the values should run at once."""

    @property
    @abstractmethod
    def is_computed(self) -> bool:
        """Whether this machine has made the call."""

    @property
    @abstractmethod
    def is_announced(self) -> bool:
        """Whether another machine has computed the values, from the same inputs and weights."""

    @abstractmethod
    def derive(
        self, func: Any, arguments: Any, recorded: list[Values], likes: Sequence[Tensor], device: torch.device
    ) -> list[Values]:
        """Return the `recorded` results of an operation on these values, if possible with origins of their own."""


class Holder(Protocol):
    """The machine that has a large tensor. All machines make the same calls."""

    rank: int
    is_here: bool

    def computing(self) -> AbstractContextManager[None]:
        """Surround an operation that only the holder runs, and whose exception the others do not get."""

    def record(self, operands: Sequence[object]) -> None:
        """Note the operands that this machine's script has given an operation of the loss, for a comparison."""

    def share(self, like: Tensor, own: Tensor | None) -> Values:
        """Return the values of a result that only the holder has computed. `like` is a meta tensor."""


@dataclass(eq=False)
class Values:
    """The elements that a lazy tensor shares with its views.

    Attributes:
        get: Returns them. It may be called repeatedly, and nothing changes its result.
        arrivals: The messages for which `get` may wait.
        is_fetched: Whether all machines must call `get` together.
        own: On the `holder`, the elements.
        local: The copy that the script's operations use, once one has needed it.
        origin: Identifies the elements on all machines, for as long as they are lazy.
    """

    get: Callable[[], Tensor]
    arrivals: Collection[Arrival] = ()
    is_fetched: bool = False
    holder: Holder | None = None
    own: Tensor | None = None
    depth: int = 0
    local: Tensor | None = None
    origin: Origin | None = None

    def __post_init__(self) -> None:
        if self.arrivals and not self.is_fetched:
            _awaited.add(self)

    @property
    def is_pending(self) -> bool:
        return self.local is None and (self.is_fetched or not all(each.has_arrived for each in self.arrivals))


_awaited = WeakSet[Values]()
"""The values that still refer to their messages, and to the operands of their recorded operations."""


def release_operands() -> None:
    """Compute the values whose messages have arrived. A loss that the script keeps then holds only its own number."""
    for values in list(_awaited):
        if values.is_pending:
            continue
        _awaited.discard(values)
        if values.local is None:
            with torch.inference_mode(False):
                values.get = functools.partial(Tensor.detach, values.get())
            values.arrivals = ()
            values.depth = 0
            values.origin = None


def meta(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):
        return torch.empty(tuple(shape), dtype=dtype, device="meta")


class LazyTensor(Tensor, StandIn):
    """A view of `values`, which have the layout of the meta tensor `base`. Autograd sees an ordinary tensor."""

    __torch_function__ = disabled_torch_function

    elements: Values
    base: Tensor
    geometry: Tensor

    def __new__(cls, values: Values, base: Tensor, device: torch.device, geometry: Tensor | None = None) -> LazyTensor:
        at = base if geometry is None else geometry
        with torch.inference_mode(False):  # A view of a normal tensor must not be an inference tensor.
            self = make_wrapper_subclass(cls, at.shape, at.stride(), at.storage_offset(), dtype=at.dtype, device=device)
        self.elements = values
        self.base = base
        self.geometry = at
        return self

    def __init__(self, *_: Any) -> None:
        pass

    @property
    def is_pending(self) -> bool:
        """Whether reading this tensor would wait for another machine."""
        return self.elements.is_pending

    @contextlib.contextmanager
    def with_memory(self) -> Iterator[Tensor]:
        real = _LocalValues.apply(self)
        node = real.grad_fn
        yield real
        if real.grad_fn is not node:  # The function has called `mark_dirty`.
            self.copy_(real.clone())

    def local(self) -> Tensor:
        """Return the values, without a graph."""
        if (values := self.elements).local is None:
            with torch.inference_mode(False):
                values.local = _copy(values.get(), self.base)
            values.get = _gone
            values.arrivals = ()
            values.own = None
            values.origin = None
        return _within(values.local, self.base, self.geometry)

    def reader(self) -> Callable[[], Tensor]:
        """Return a function that later gives the values as they are now. Only that function may wait."""
        if not self.is_pending:
            values = self.local().clone()
            return lambda: values
        get = self.elements.get
        layout = (self.base, self.geometry)
        return lambda: _within(get(), *layout)

    def held_here(self) -> Tensor:
        """Return the values without a graph, and fetch nothing that this machine holds."""
        values = self.elements
        own = values.own if values.origin is None else values.get()  # With a local copy, it would lose its origin.
        return self.local() if own is None else _within(own, self.base, self.geometry)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        first = args[0] if args else None
        if (result := _postponed(func, args, kwargs)) is not NotImplemented:
            return result
        if torch.Tag.inplace_view in func.tags and isinstance(first, cls):
            return _reshape_in_place(func, first, args[1:], kwargs)
        args, kwargs = tree_map_only(cls, cls.local, (args, kwargs))
        result = func(*args, **kwargs)
        return first if isinstance(first, cls) and result is args[0] and schema_of(func).is_mutable else result

    # These bypass the dispatcher.

    def _plain(self) -> Tensor:
        return self.local().detach().requires_grad_(self.requires_grad)

    def numpy(self, *, force: bool = False) -> Any:
        return self._plain().numpy(force=force)

    def tolist(self) -> Any:
        return self.local().tolist()

    def data_ptr(self) -> int:
        return self.local().data_ptr()

    def untyped_storage(self) -> Any:
        return self.local().untyped_storage()

    def __dlpack__(self, **options: Any) -> Any:
        return self._plain().__dlpack__(**options)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.local().clone().requires_grad_(self.requires_grad)

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return repr(self._plain())

    def __format__(self, format_spec: str) -> str:
        return format(self._plain(), format_spec)


def _gone() -> Tensor:
    raise AssertionError("the values are local")


def _within(elements: Tensor, base: Tensor, at: Tensor) -> Tensor:
    """Return the view `at` of a tensor with the shape of `base`."""
    laid_out = (
        elements if (elements.stride(), elements.storage_offset()) == (base.stride(), 0) else _copy(elements, base)
    )
    return laid_out if at is base else laid_out.as_strided(at.shape, at.stride(), at.storage_offset())


def _empty_like(like: Tensor, device: torch.device) -> Tensor:
    return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=device)


def _copy(values: Tensor, base: Tensor) -> Tensor:
    return _empty_like(base, values.device).copy_(values)


def _reshape_in_place(func: Any, tensor: LazyTensor, args: Any, kwargs: dict[str, Any]) -> Tensor:
    """Carry out `squeeze_` and its like, which only change the view."""
    name = func.overloadpacket.__name__
    if name in ("resize_", "resize_as_", "set_"):
        what = f"{name}() replaces the memory of a model output that is on another machine"
        raise ScriptError(what, "clone() it first")
    at = tensor.geometry = func(tensor.geometry.detach(), *args, **kwargs)
    with DisableTorchDispatch():
        tensor.as_strided_(at.shape, at.stride(), at.storage_offset())
    return tensor


def _postponed(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return an operation's result without waiting for its operands.

    Returns:
        NotImplemented if the operation must run now. That is always right, so every doubtful case ends there.
    """
    if (scalar := _postponed_scalar(func, args, kwargs)) is not None:
        return scalar
    tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
    pending = [each for each in tensors if isinstance(each, LazyTensor) and each.is_pending]
    if not pending:  # Running it waits for nothing.
        return NotImplemented
    if kernels.reads_only_shape(func.overloadpacket.__name__):  # With further tensors, it needs their values.
        return func(_empty_like(args[0], args[0].device), *args[1:], **kwargs) if len(tensors) == 1 else NotImplemented
    likes = _predict_results(func, args, kwargs) if _may_wait(func, kwargs, tensors, pending) else None
    if likes is None:
        return NotImplemented
    if func.is_view:
        # In inference mode, `reshape` and `to` arrive here whole, and count as views even when they copy.
        if len(tensors) > 1 or kwargs.get("device") not in (None, tensors[0].device):
            return NotImplemented
        if tree_leaves(likes)[0].untyped_storage() is pending[0].geometry.untyped_storage():
            return _lazy_views(args[0], likes)
    if schema_of(func).is_mutable:
        return _record_write(func, args, kwargs, pending)
    device = kwargs.get("device") or next((each.device for each in tensors if not each.is_cpu), pending[0].device)
    return _lazy_results(func, args, kwargs, pending, likes, device)


def _postponed_scalar(func: Any, args: Any, kwargs: dict[str, Any]) -> LazyTensor | None:
    """Detach or scale a loss without the slow meta kernels, because every machine does that in every pass."""
    loss = args[0] if args else None
    if kwargs or not (isinstance(loss, LazyTensor) and loss.is_pending) or loss.elements.is_fetched:
        return None
    if loss.elements.origin is not None or loss.ndim or not loss.is_floating_point():
        return None
    if func is torch.ops.aten.detach.default:
        return LazyTensor(loss.elements, loss.base, loss.device, loss.geometry.detach())
    is_scaling = func in (torch.ops.aten.mul.Tensor, torch.ops.aten.div.Tensor) and type(args[1]) in (int, float)
    if is_scaling and (results := _record(func, args, kwargs, [loss], 1)):
        return LazyTensor(results[0], meta((), loss.dtype), loss.device)
    return None


def _may_wait(func: Any, kwargs: dict[str, Any], tensors: Sequence[Tensor], pending: Sequence[LazyTensor]) -> bool:
    """Return whether an operation gives the same result if it runs later, or only on the holder of its operands."""
    if torch.Tag.nondeterministic_seeded in func.tags or torch.Tag.inplace_view in func.tags:
        return False
    if any(name in func.__name__ for name in ("batch_norm", "instance_norm")):  # They write to statistics unannounced.
        return False
    fetched = [each for each in pending if each.elements.is_fetched]
    holders = {each.elements.holder for each in fetched}
    if len(holders) > 1:  # No machine has all operands.
        return False
    # Without a holder, the values are spread over the machines. Mixed precision casts all outputs, so a cast waits. Any
    # other operation fetches here, where all machines still are.
    is_cast = func is aten_to_copy and kwargs.keys() == {"dtype"}
    if None in holders and not is_cast:
        return False
    # Only the model's outputs can take a lazy gradient, so no other tensor with a graph may take part.
    outputs = set(map(id, fetched or pending))
    if torch.is_grad_enabled() and any(each.requires_grad for each in tensors if id(each) not in outputs):
        return False
    return all(isinstance(each, LazyTensor) or is_plain(each) for each in tensors)


def _predict_results(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return an operation's results as meta tensors, or None unless they are dense tensors of known shapes."""

    def like(tensor: Tensor) -> Tensor:
        return tensor.geometry if isinstance(tensor, LazyTensor) else _empty_like(tensor, META)

    try:
        with torch.inference_mode(False):
            args, kwargs = tree_map_only(Tensor, like, (args, kwargs))
            likes = func(*args, **kwargs | ({"device": META} if "device" in kwargs else {}))
    except Exception:  # The shape or the result depends on the values. A real error recurs.
        logger.debug("%s cannot wait for its inputs", func, exc_info=True)
        return None
    leaves = tree_leaves(likes)
    return likes if leaves and all(map(is_plain, leaves)) else None


def _lazy_views(source: Any, likes: Any) -> Any:
    """Return the views of a lazy tensor. Its values cannot follow a view of another dtype, or a conjugate one."""
    if not isinstance(source, LazyTensor) or tree_leaves(likes)[0].dtype != source.dtype or source.is_complex():
        return NotImplemented
    return tree_map_only(Tensor, lambda at: LazyTensor(source.elements, source.base, source.device, at), likes)


def _lazy_results(
    func: Any, args: Any, kwargs: dict[str, Any], pending: list[LazyTensor], likes: Any, device: torch.device
) -> Any:
    """Return new lazy tensors. The holder of a large operand computes them now, and otherwise their first use does."""
    leaves, structure = tree_flatten(likes)
    holder = next((each.elements.holder for each in pending if each.elements.is_fetched), None)
    if holder is None:
        results = _record(func, args, kwargs, pending, len(leaves))
        if results is not None and (origin := _origin_of(pending)) is not None:
            results = origin.derive(func, (args, kwargs), results, leaves, device)
    else:
        results = _run_on_holder(holder, func, args, kwargs, leaves)
    if results is None:
        return NotImplemented
    return tree_unflatten([LazyTensor(*pair, device) for pair in zip(results, leaves, strict=True)], structure)


def _origin_of(pending: Sequence[LazyTensor]) -> Origin | None:
    return next((each.elements.origin for each in pending if each.elements.origin is not None), None)


def _run_on_holder(holder: Holder, func: Any, args: Any, kwargs: dict[str, Any], likes: list[Tensor]) -> list[Values]:
    own: Sequence[Tensor | None] = [None] * len(likes)
    operands = tree_leaves((args, kwargs))
    if is_in_backward() or any(isinstance(each, Tensor) and each.requires_grad for each in operands):
        holder.record(operands)
    if holder.is_here:
        args, kwargs = tree_map_only(LazyTensor, LazyTensor.held_here, (args, kwargs))
        with holder.computing():
            own = tree_leaves(func(*args, **kwargs))
    return [holder.share(like, each) for like, each in zip(likes, own, strict=True)]


def _record(func: Any, args: Any, kwargs: dict[str, Any], pending: list[LazyTensor], count: int) -> list[Values] | None:
    """Return the values of an operation that runs when one of them is needed, on its operands as they are now."""
    leaves, structure = tree_flatten((args, kwargs))
    others = [each for each in leaves if isinstance(each, Tensor) and not any(each is lazy for lazy in pending)]
    depth = 1 + max(each.elements.depth for each in pending)
    if _origin_of(pending) is not None:  # Copying the noise for a frozen encoder's output costs less than the encoder.
        others = [each for each in others if isinstance(each, nn.Parameter)]
    if depth > MAX_DEPTH or any(each.nbytes > MAX_COPIED_BYTES for each in others):
        return None

    def source(leaf: Any) -> Callable[[], Any]:
        if isinstance(leaf, LazyTensor):
            return leaf.reader()
        value = leaf.clone() if isinstance(leaf, Tensor) else leaf
        return lambda: value

    sources = list(map(source, leaves))
    device_type = pending[0].device.type  # If `run` referred to the operands, a write would make a reference cycle.

    @functools.cache
    def run() -> list[Tensor]:
        with torch.no_grad(), torch.inference_mode(False), torch.autocast(device_type, enabled=False):
            args, kwargs = tree_unflatten([get() for get in sources], structure)
            sources.clear()
            if schema_of(func).is_mutable:
                args = [args[0].clone(), *args[1:]]
            return [each.detach() for each in tree_leaves(func(*args, **kwargs))]

    arrivals = {arrival for each in pending for arrival in each.elements.arrivals if not arrival.has_arrived}
    is_fetched = any(each.elements.is_fetched for each in pending)
    return [Values(lambda i=i: run()[i], arrivals, is_fetched, depth=depth) for i in range(count)]  # type: ignore[misc]


def _record_write(func: Any, args: Any, kwargs: dict[str, Any], pending: list[LazyTensor]) -> Any:
    """Record an operation such as `loss /= 8`, which rewrites all elements of its first operand."""
    if any(each.elements.is_fetched for each in pending):  # Only values that arrive by themselves can be replaced.
        return NotImplemented
    target = args[0]
    written = [each.is_write for each in schema_of(func).arguments]
    if target is not pending[0] or not written[0] or any(written[1:]):
        return NotImplemented
    is_whole = (target.shape, target.stride()) == (target.base.shape, target.base.stride())
    if not is_whole or (found := _record(func, args, kwargs, pending, 1)) is None:
        return NotImplemented
    if (origin := _origin_of(pending)) is not None:
        found = origin.derive(func, (args, kwargs), found, [target.base], target.device)
    values = target.elements
    values.origin = found[0].origin
    values.get = found[0].get
    values.arrivals = found[0].arrivals
    values.depth = found[0].depth
    return target


class _LocalValues(torch.autograd.Function):
    """Shares the memory in which a lazy tensor keeps its values, once they are on this machine."""

    @staticmethod
    def forward(ctx: Any, lazy: LazyTensor) -> Tensor:
        return lazy.local().data

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        return gradients[0]


class UnknownShape(Tensor, StandIn):
    """An output of which not even the shape has arrived. Any use waits for `arrive`, and continues on its result."""

    arrive: Callable[[], Tensor]

    @staticmethod
    def of(dtype: torch.dtype, device: torch.device, arrive: Callable[[], Tensor]) -> UnknownShape:
        tensor = make_subclass(UnknownShape, torch.empty(0, dtype=dtype, device=device))
        tensor.arrive = functools.cache(arrive)
        return tensor

    def with_memory(self) -> contextlib.AbstractContextManager[Tensor]:
        return with_memory(self.arrive())

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(getattr(func, "__self__", None), "__name__", "") in ("dtype", "device", "layout", "is_nested"):
            with DisableTorchFunctionSubclass():
                return func(*args)
        args, kwargs = tree_map_only(cls, lambda each: each.arrive(), (args, kwargs or {}))
        if (name := getattr(func, "__name__", "")) in vars(LazyTensor) and isinstance(args[0], LazyTensor):
            return getattr(args[0], name)(*args[1:], **kwargs)
        return func(*args, **kwargs)


def detached(tensor: Tensor) -> Tensor:
    """Return a tensor without its graph. A lazy one stays as it is otherwise, so nothing waits or is joined."""
    if isinstance(tensor, LazyTensor):
        return LazyTensor(tensor.elements, tensor.base, tensor.device, tensor.geometry)
    return tensor.detach()


def is_unfetched(tensor: Tensor) -> bool:
    """Return whether this is a large output whose values are still on another machine."""
    return isinstance(tensor, LazyTensor) and tensor.elements.is_fetched and tensor.is_pending


def key_of_values(tensor: Tensor) -> str | None:
    """Return what identifies a tensor's values without computing them, if it has an origin."""
    if not isinstance(tensor, LazyTensor) or (origin := tensor.elements.origin) is None:
        return None
    return repr((origin.key, tensor.base.stride(), tensor.shape, tensor.stride(), tensor.storage_offset()))


def origins_of(tensor: Tensor) -> list[Origin]:
    """Return what a tensor still needs of the calls that machines may skip."""
    arrivals = tensor.elements.arrivals if isinstance(tensor, LazyTensor) else ()
    return [each for each in arrivals if isinstance(each, Origin) and not each.has_arrived]


def with_values(tensor: Tensor) -> Tensor:
    """Return a tensor that any machine can use alone, with the same graph. All machines call this."""
    tensor = tensor.arrive() if isinstance(tensor, UnknownShape) else tensor
    if not isinstance(tensor, LazyTensor):
        return tensor
    tensor.local()
    return tensor.clone()
