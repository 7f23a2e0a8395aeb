"""Let `backward(inputs=...)` and `torch.autograd.grad` reach the passes that several ranks share.

No edge leads from such a pass to the weights that it has used, so autograd would skip it. It has an edge to the called
module's *anchor* instead, which is an empty leaf. Asking for an anchor's gradient runs that module's passes.
"""

import contextlib
import inspect
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.utils.weak import WeakIdKeyDictionary

from paceline.model.dirty_tracking import BufferWrites
from paceline.split.mesh import RankMesh
from paceline.split.shards import ParameterShard
from paceline.utils.torch_private import DisableTorchFunctionSubclass

_anchors = WeakIdKeyDictionary()
"""By module. Like the variables below, it is not thread-local, because autograd may continue in another thread."""

_NO_MODULE = nn.Module()
_called = _NO_MODULE
_is_restricted = False


@contextlib.contextmanager
def calling(module: nn.Module) -> Iterator[None]:
    """Surround the script's call of a module, whose passes then get that module's anchor."""
    global _called
    outer = _called
    _called = module
    try:
        yield
    finally:
        _called = outer


def anchor() -> Tensor:
    """Return the leaf that makes the outputs of the current call differentiable."""
    if _called not in _anchors:
        with torch.inference_mode(False):
            _anchors[_called] = torch.empty(0, requires_grad=True, device="cpu")
    found: Tensor = _anchors[_called]
    return found


def all_anchors() -> list[Tensor]:
    return list(_anchors.values())


def is_restricted() -> bool:
    """Return whether `backward_into` is running. To a shared pass, that is an ordinary backward pass."""
    return _is_restricted


def backward_into(outputs: Any, inputs: Sequence[Any], shards: Collection[ParameterShard], **options: Any) -> None:
    """Carry out `backward(inputs=...)`. All ranks call this.

    The shared passes of each module with a listed weight run as usual, and the other weights keep their gradients.

    Args:
        shards: Those of the whole model.
    """
    global _is_restricted
    listed = set(map(id, inputs))
    wanted = [each for each in shards if id(each.handle) in listed]
    weights = [weight for each in wanted for weight in (each.handle, each.parameter)]
    listed.update(map(id, weights))
    modules = [each for each in _anchors if each is _NO_MODULE or not listed.isdisjoint(map(id, each.parameters()))]
    anchors = [_anchors[each] for each in modules]
    edges = _edges({id(each): each for each in (*inputs, *weights, *anchors)}.values())
    was_restricted = _is_restricted
    others = [each for each in shards if id(each.handle) not in listed and each.parameter.requires_grad]
    checking = checking_writes(modules, "backward(inputs=...)", others[0].mesh) if others else contextlib.nullcontext()
    with checking, _keeping_gradients(others):
        _is_restricted = True
        try:  # The script's call has passed through paceline's patches already.
            inspect.unwrap(torch.autograd.backward)(outputs, inputs=edges, **options)
        finally:
            _is_restricted = was_restricted


def grad(outputs: Any, inputs: Sequence[Any], **options: Any) -> list[Tensor | None]:
    """Call PyTorch's own `torch.autograd.grad`, although the inputs may include a split model's stand-ins."""
    wants_zeros = options.pop("materialize_grads", False)
    found: list[Tensor | None] = list(torch.autograd.grad(outputs, _edges(inputs), **options))
    if not wants_zeros:
        return found
    with DisableTorchFunctionSubclass():
        return [torch.zeros_like(leaf) if each is None else each for leaf, each in zip(inputs, found, strict=True)]


def add_terms(one: Tensor | None, other: Tensor | None) -> Tensor | None:
    """Add two terms of a gradient, either of which may be missing."""
    return one if other is None else other if one is None else one + other


def _edges(inputs: Collection[Any]) -> Any:
    """Hide the stand-ins from PyTorch, which would call them again.

    Disabling their `__torch_function__` would not do, because hooks and activation checkpoints compute with them.
    """
    with DisableTorchFunctionSubclass():
        return [get_gradient_edge(each) if isinstance(each, nn.Parameter) else each for each in inputs]


@contextlib.contextmanager
def _keeping_gradients(shards: Sequence[ParameterShard]) -> Iterator[None]:
    """Discard the gradients that these weights get in the block. No queued pass may cross its beginning or its end.

    Freezing them would save work, but an activation checkpoint would then recompute another graph.
    """
    if not shards:
        yield
        return
    backlog = shards[0].mesh.backlog
    backlog.settle()
    earlier = [shard.parameter.grad for shard in shards]
    for shard in shards:
        shard.parameter.grad = None
    try:
        yield
        backlog.settle()
    finally:
        for shard, gradient in zip(shards, earlier, strict=True):
            shard.parameter.grad = gradient


@contextlib.contextmanager
def checking_writes(modules: Sequence[nn.Module], call: str, mesh: RankMesh) -> Iterator[None]:
    """A shared pass runs its whole backward pass, including the layers that autograd would skip."""
    watches = [BufferWrites(module, [name for name, _ in module.named_buffers()]) for module in modules]
    yield
    written = [name for each in watches for name in each.take()]
    if written and mesh.size > 1:
        cause = f"{call} runs all of a shared backward pass, which writes to the buffer {written[0]}"
        mesh.on_wrong_step(cause, "update that buffer in the training loop")
