"""PyTorch's own gradient clipping, called in a worker: of a prepared model it clips the average over all workers.

Clipping each worker's gradient before the average would train something else than one process does.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Sequence
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn import utils

from paceline.errors import ModelError
from paceline.train.window import Window


class Clips(Protocol):
    """What a worker offers."""

    def clip_grad_norm_(self, parameters: Any, max_norm: float, norm_type: float = 2.0) -> Tensor: ...

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None: ...


_workers: WeakValueDictionary[int, Clips] = WeakValueDictionary()
"""Of each parameter that is trained with others, by identity, the worker."""

_plain_norm, _plain_value = utils.clip_grad_norm_, utils.clip_grad_value_
_plain_with_norm = utils.clip_grads_with_norm_


def install() -> None:
    """Take the place of PyTorch's functions, for scripts that are imported from now on."""
    utils.clip_grads_with_norm_ = clip_grads_with_norm_
    for module in (utils, utils.clip_grad):
        module.clip_grad_norm_ = clip_grad_norm_  # type: ignore[attr-defined]
        module.clip_grad_value_ = clip_grad_value_  # type: ignore[attr-defined]


def watch(model: nn.Module, worker: Clips) -> None:
    """From now on `worker` clips the gradients of `model`."""
    _workers.update((id(parameter), worker) for parameter in model.parameters())


@functools.wraps(_plain_norm)
def clip_grad_norm_(
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    worker = _worker_of(given)
    if worker is None:
        return _plain_norm(given, max_norm, norm_type, error_if_nonfinite, foreach)
    if max_norm == math.inf:  # which only measures
        return _measure(given, norm_type, error_if_nonfinite, foreach)
    if error_if_nonfinite:
        _measure(given, norm_type, True)
    return worker.clip_grad_norm_(given, max_norm, norm_type)


@functools.wraps(_plain_with_norm)
def clip_grads_with_norm_(
    parameters: Tensor | Iterable[Tensor], max_norm: float, total_norm: Tensor, foreach: bool | None = None
) -> None:
    given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    worker = _worker_of(given)
    if worker is None:
        _plain_with_norm(given, max_norm, total_norm, foreach)
    elif max_norm != math.inf:
        norm = worker.clip_grad_norm_(given, max_norm)
        if abs(float(norm) - float(total_norm)) > max(1e-4, 2 * torch.finfo(norm.dtype).eps) * float(norm):
            raise ModelError(
                f"clip_grads_with_norm_() got total_norm = {float(total_norm):g}, but the L2 norm is {float(norm):g}",
                "pass get_total_norm() of the same gradients, or call clip_grad_norm_()",
            )
        norm.data = total_norm.detach()  # the step writes the norm of the average there


@functools.wraps(_plain_value)
def clip_grad_value_(parameters: Tensor | Iterable[Tensor], clip_value: float, foreach: bool | None = None) -> None:
    given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    worker = _worker_of(given)
    if worker is None:
        _plain_value(given, clip_value, foreach)
    else:
        worker.clip_grad_value_(given, clip_value)


def _worker_of(parameters: Iterable[Tensor]) -> Clips | None:
    return next((_workers[id(p)] for p in parameters if id(p) in _workers), None)


@torch.no_grad()
def _measure(parameters: Iterable[Tensor], *how: Any) -> Tensor:
    """The norm of this worker's gradients."""
    return utils.get_total_norm([p.grad for p in parameters if p.grad is not None], *how)


def by_norm(windows: Sequence[Window], parameters: Any, max_norm: float, norm_type: float) -> Tensor:
    """See `Worker.clip_grad_norm_`."""
    parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    found = _covered(windows, parameters)
    if norm_type != 2:
        raise ModelError(f"norm_type = {norm_type}", "the average is clipped by its L2 norm: leave norm_type out")
    if not max_norm > 0:
        raise ModelError(f"max_norm = {max_norm}", "give a norm above 0")
    if len(found) > 1:
        what = f"clipping the parameters of {len(found)} optimizers by one norm"
        raise ModelError(what, "clip those of each optimizer alone, or make them param groups of one")
    norm = _measure(parameters)
    found[0].clip(norm=float(max_norm), measured=norm)
    return norm


def by_value(windows: Sequence[Window], parameters: Any, clip_value: float) -> None:
    """See `Worker.clip_grad_value_`."""
    found = _covered(windows, parameters)
    if not clip_value > 0:
        raise ModelError(f"clip_value = {clip_value}", "give a value above 0")
    for window in found:
        window.clip(value=float(clip_value))


def _covered(windows: Sequence[Window], parameters: Any) -> list[Window]:
    """Of the optimizers whose parameters these are. Raises ModelError where they are not all that one has."""
    given = {id(p) for p in ([parameters] if isinstance(parameters, Tensor) else list(parameters))}
    found = []
    for window in windows:
        ours = {id(p) for p in window.parameters.values() if p.requires_grad}
        with_gradient = {id(p) for p in window.parameters.values() if p.grad is not None}
        if ours & given and ours & with_gradient <= given:
            found.append(window)
        elif ours & given or len(windows) == 1:
            raise ModelError(
                f"clipping {len(ours & given)} of the {len(ours)} parameters that an optimizer trains",
                "give model.parameters(): the averaged gradient is clipped as a whole",
            )
    if not found:
        raise ModelError("clipping parameters that no prepared optimizer trains", "give model.parameters()")
    return found
