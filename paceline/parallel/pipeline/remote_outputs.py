"""The plain loop between machines: only the last stage finishes the forward pass, and large outputs stay there.

`model(batch)` returns the same structure on every rank. Small tensors, such as the loss, are sent at once. A large one,
such as the logits, is a `RemoteOutput`, which is sent when the script first uses it.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from paceline.costs.units import Bytes
from paceline.errors import ScriptError
from paceline.log import notice
from paceline.model import trees
from paceline.model.trees import Placeholder
from paceline.parallel.pipeline import huggingface, plain_loop, randomness
from paceline.parallel.pipeline.messages import Channel, LinkChannel, decode, encode
from paceline.parallel.pipeline.stages import StageRunner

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


def run_forward(runner: StageRunner, arguments: Any, summed_gradients: plain_loop.GradientScope) -> Any:
    """Like `plain_loop.run_forward`, for a plan with a self-contained end."""
    channel, owner = runner.channel, runner.stages[-1].rank
    runner.run("forward")
    layout, joined = plain_loop.gradient_layout(runner), plain_loop.join_results(runner)
    output = message = None
    if channel.rank == owner:
        with randomness.preserved(channel.device):
            output = huggingface.without_caches(runner.replay(runner.work.batch, 0, joined, None))
        flags = [tensor.requires_grad for tensor in trees.tensors(output)]
        message = trees.map_tensors(small_or_placeholder, output), flags
    skeleton, flags = channel.broadcast(message, owner)
    computed: Sequence[Tensor | None] = trees.tensors(output) if channel.rank == owner else [None] * len(flags)
    sent = [leaf for leaf in trees.leaves(skeleton) if isinstance(leaf, Tensor | Placeholder)]
    makers = [functools.partial(_make_output, channel, owner, *pair) for pair in zip(sent, computed, strict=True)]
    roots = [tensor for tensor, flag in zip(computed, flags, strict=True) if flag]
    leaves = trees.differentiable(joined)

    def backward(gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        inputs = trees.differentiable(runner.work.batch)
        with summed_gradients(inputs):
            with torch.autocast(channel.device.type, enabled=False):
                differentiate(roots, gradients)
            plain_loop.set_gradients(runner, layout, [leaf.grad for leaf in leaves])
            del roots[:], leaves[:]
            runner.run("backward")
        return [tensor.grad for tensor in inputs]

    attached = iter(
        plain_loop.attach(backward, [make for make, flag in zip(makers, flags, strict=True) if flag], arguments)
    )
    tensors = iter([next(attached) if flag else make() for make, flag in zip(makers, flags, strict=True)])
    return trees.map_leaves(lambda leaf: next(tensors) if isinstance(leaf, Tensor | Placeholder) else leaf, skeleton)


def differentiate(roots: Sequence[Tensor | None], gradients: Sequence[Tensor | None]) -> None:
    pairs = [(root, each) for root, each in zip(roots, gradients, strict=True) if root is not None and each is not None]
    torch.autograd.backward([root for root, _ in pairs], [gradient for _, gradient in pairs])


def small_or_placeholder(tensor: Tensor) -> Tensor | Placeholder:
    return tensor.detach() if tensor.nbytes <= EAGER_BYTES else Placeholder(tensor.shape, tensor.dtype)


def _make_output(channel: Channel, owner: int, sent: Tensor | Placeholder, computed: Tensor | None) -> Tensor:
    """Return a new tensor, which the script may change without affecting the backward pass."""
    if isinstance(sent, Tensor):
        return sent.detach().clone()
    value = None if computed is None else computed.detach()

    def collect() -> Tensor:
        values: Tensor = channel.broadcast(value, owner)
        return values.clone(memory_format=torch.contiguous_format) if values is value else values

    return lazy_output(channel, sent, collect)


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
