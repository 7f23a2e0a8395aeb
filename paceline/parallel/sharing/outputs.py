"""The plain loop between machines: only the last stage finishes the forward pass, and large outputs stay there.

`model(batch)` returns the same structure on every rank. Small tensors, such as the loss, are sent at once. A large one,
such as the logits, is a `RemoteOutput`, which is sent when the script first uses it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from paceline.costs.units import Bytes
from paceline.errors import ScriptError
from paceline.log import notice
from paceline.model import trees
from paceline.model.trees import Placeholder
from paceline.parallel.sharing import huggingface
from paceline.parallel.sharing.messages import Channel, LinkChannel, decode, encode

GradientScope = Callable[[list[Tensor]], AbstractContextManager[None]]
Backward = Callable[[Sequence[Tensor | None]], list[Tensor | None]]

EAGER_BYTES = 64 << 10
"""An output of up to this size is sent without being asked for."""

NOTICE_BYTES = 1 << 20


def can_send(output: Any) -> bool:
    """Return whether another rank can rebuild a model's output from a message, even without its tensors."""
    if any(tensor.is_nested or type(tensor) is not Tensor for tensor in trees.tensors(output)):
        return False
    try:
        message = trees.map_tensors(
            lambda each: Placeholder(each.shape, each.dtype), huggingface.without_caches(output)
        )
        rebuilt = decode(encode(message, []), lambda *_: torch.empty(0, device="cpu"))
    except Exception:  # A record's constructor may reject the placeholders in any way.
        return False
    return list(map(type, trees.leaves(rebuilt))) == list(map(type, trees.leaves(message)))


def differentiate(roots: Sequence[Tensor | None], gradients: Sequence[Tensor | None]) -> None:
    pairs = [(root, each) for root, each in zip(roots, gradients, strict=True) if root is not None and each is not None]
    torch.autograd.backward([root for root, _ in pairs], [gradient for _, gradient in pairs])


def small_or_placeholder(tensor: Tensor) -> Tensor | Placeholder:
    return tensor.detach() if tensor.nbytes <= EAGER_BYTES else Placeholder(tensor.shape, tensor.dtype)


def lazy_output(channel: Channel, like: Placeholder, collect: Callable[[], Tensor]) -> Tensor:
    """Return a tensor that calls `collect` on all ranks when the script first uses it."""
    machines = list(channel.mesh.ranks("pipeline"))

    def fetch() -> Tensor:
        assert isinstance(channel, LinkChannel)
        if channel.mesh.ranks("pipeline") != machines:
            what = "the script reads the model's output of an earlier step, which was on a machine that is idle now"
            raise ScriptError(what, "read or clone() it before the next step")
        channel.mesh.check_in("reading an output of the model")
        values = collect()
        channel.fetched_bytes += values.nbytes
        if values.nbytes >= NOTICE_BYTES and channel not in _warned:
            _warned.add(channel)
            notice(
                f"the script reads a model output of shape {tuple(values.shape)}, which sends {Bytes(values.nbytes)} "
                "to every other machine each time. To avoid that, let the model return the loss or the metric, as "
                "with labels=..., or call worker.backward(loss_fn, batch)"
            )
        return values

    return RemoteOutput(like.shape, like.dtype, channel.device, fetch)


_warned: weakref.WeakSet[Channel] = weakref.WeakSet()


class RemoteOutput(Tensor):
    """A tensor whose values `fetch` supplies at the first operation. All ranks must make that operation.

    Autograd sees an ordinary tensor, and every operation returns ordinary tensors. Only a cast waits for its own first
    use, because mixed precision casts all outputs.
    """

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    _fetch: Callable[[], Tensor] | None
    _fetched: Tensor
    _casts: list[weakref.ref[RemoteOutput]]

    def __new__(
        cls, shape: Sequence[int], dtype: torch.dtype, device: torch.device, fetch: Callable[[], Tensor]
    ) -> RemoteOutput:
        self = Tensor._make_wrapper_subclass(cls, shape, dtype=dtype, device=device)
        self._fetch, self._casts = fetch, []
        return self

    def __init__(self, *_: Any) -> None:
        pass

    def local(self) -> Tensor:
        """Return the values, without a graph."""
        if self._fetch is not None:
            fetch, self._fetch = self._fetch, None
            self._fetched = fetch()
            for reference in self._casts:  # They must not see later changes.
                if (cast := reference()) is not None and cast._fetch is not None:
                    cast.local()
        return self._fetched

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        first: Any = args[0] if args else None
        if func is torch.ops.aten._to_copy.default and first._fetch is not None and kwargs.keys() == {"dtype"}:
            cast = cls(first.shape, kwargs["dtype"], first.device, lambda: func(first.local(), **kwargs))
            first._casts.append(weakref.ref(cast))
            return cast
        if torch.Tag.inplace_view in func.tags and isinstance(first, cls):
            what = f"{func.overloadpacket.__name__}() changes the shape of a model output that is on another machine"
            raise ScriptError(what, "use the function without the underscore")
        args, kwargs = tree_map_only(cls, cls.local, (args, kwargs))
        result = func(*args, **kwargs)
        return first if isinstance(first, cls) and result is args[0] and func._schema.is_mutable else result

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

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.local().clone().requires_grad_(self.requires_grad)

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return repr(self._plain())


def attach(
    backward: Backward, makers: Sequence[Callable[[], Tensor]], arguments: Any, way: str = "a pipeline"
) -> Sequence[Tensor]:
    """Return the tensors that `makers` create, with a graph that calls `backward` and continues into `arguments`."""
    anchor = torch.empty(0, requires_grad=True, device="cpu")
    return _SharedBackward.apply(backward, makers, way, anchor, *trees.differentiable(arguments)) if makers else ()


class _SharedBackward(torch.autograd.Function):
    """Represents all stages in the script's graph. `anchor` makes the outputs differentiable."""

    @staticmethod
    def forward(ctx: Any, backward: Any, makers: Any, way: str, anchor: Tensor, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.run_backward, ctx.way = backward, way
        ctx.set_materialize_grads(False)
        return tuple(make() for make in makers)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if torch.is_grad_enabled() or not torch.autograd._is_checkpoint_valid():
            what = f"{ctx.way} does not support torch.autograd.grad(), backward(inputs=...) or create_graph=True"
            raise ScriptError(what, f"call loss.backward(), or train without {ctx.way}")
        if ctx.run_backward is None:
            what = f"{ctx.way} cannot run backward twice for one forward pass, even with retain_graph=True"
            raise ScriptError(what, "add the losses and call backward() once")
        backward, ctx.run_backward = ctx.run_backward, None
        return None, None, None, None, *backward(gradients)
