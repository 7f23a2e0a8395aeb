"""Scale the loss in a plain `loss.backward()`, and let a script's own GradScaler decide once for a split worker.

A hook on the model's output would miss loss terms that bypass it, such as a penalty on weights or hidden states.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge
from torch.optim import Optimizer

from paceline.errors import ModelError
from paceline.train.optim.loss_scaling import LossScaler, local

_scalers: dict[int, LossScaler] = {}
"""The loss scalers of fp16 workers, by the id of the worker's thread."""


class SplitGradients(NamedTuple):
    """What a GradScaler needs of a split worker.

    Attributes:
        finish: Completes the gradients.
        on_any_rank: Combines a flag over the ranks.
        on_checked: Receives the scaler, the parameters, and whether their gradients have overflowed.
    """

    finish: Callable[[], None]
    on_any_rank: Callable[[bool], bool]
    on_checked: Callable[[Any, list[Tensor], bool], None]


_split: dict[Tensor, SplitGradients] = {}
"""The argument of `deciding_together`, by parameter."""


@contextlib.contextmanager
def scaling(scaler: LossScaler) -> Iterator[None]:
    """Send this thread's backward passes to `scaler`."""
    thread = threading.get_ident()
    _scalers[thread] = scaler
    yield
    _scalers.pop(thread, None)


def scaled_backward(backward: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(backward)
    def wrapper(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        if not _scalers or (scaler := _scalers.get(threading.get_ident())) is None:
            return backward(tensors, grad_tensors, *args, **kwargs)
        roots = _listed(tensors)
        gradients = [None] * len(roots) if grad_tensors is None else _listed(grad_tensors)
        inputs = kwargs.get("inputs") or ()  # `guards.rejecting_shards` has made it a list.
        return scaler.backward(lambda scaled: backward(roots, scaled, *args, **kwargs), roots, gradients, inputs)

    return wrapper


def _listed(tensors: Any) -> list[Any]:
    return [tensors] if isinstance(tensors, Tensor | GradientEdge) else list(tensors)


@contextlib.contextmanager
def deciding_together(parameters: list[Tensor], gradients: SplitGradients) -> Iterator[None]:
    """Make GradScalers report an overflow of these parameters' gradients on all ranks, or on none."""
    _split.update(dict.fromkeys(parameters, gradients))
    yield
    for parameter in parameters:
        _split.pop(parameter, None)


def reject_grad_scaler(optimizer: Optimizer, *_: object) -> None:
    """A step hook for split workers without the patches, whose ranks would end up with different scales."""
    if hasattr(optimizer, "found_inf"):
        raise ModelError(
            "a GradScaler with a split model needs patch_torch = true", 'set it, or use precision = "bf16"'
        )


def unscaling_shards(unscale: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the method that PyTorch's own ShardedGradScaler overrides."""

    @functools.wraps(unscale)
    def wrapper(self: Any, optimizer: Optimizer, inv_scale: Tensor, found_inf: Tensor, allow_fp16: bool) -> Any:
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p in _split] if _split else []
        if not parameters:
            return unscale(self, optimizer, inv_scale, found_inf, allow_fp16)
        if not allow_fp16 and any(p.requires_grad and p.dtype == torch.float16 for p in parameters):
            raise ModelError("a GradScaler cannot unscale float16 gradients", 'set precision = "fp16" instead')
        split = _split[parameters[0]]
        split.finish()
        with torch.no_grad():
            for gradient in (local(p.grad) for p in parameters if p.grad is not None):
                found_inf += ~gradient.mul_(inv_scale).isfinite().all()
        has_overflowed = split.on_any_rank(bool(found_inf))
        split.on_checked(self, parameters, has_overflowed)
        return {found_inf.device: found_inf.fill_(has_overflowed)}

    return wrapper
