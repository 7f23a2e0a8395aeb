"""PyTorch's own gradient clipping, called in a worker: of a prepared model it clips the average over all workers.

Clipping each worker's gradient before the average would train something else than one process does.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable
from weakref import WeakValueDictionary

from torch import Tensor, nn
from torch.nn import utils

from paceline.train.clipper import Clipper, listed, measure

_clippers: WeakValueDictionary[int, Clipper] = WeakValueDictionary()
"""The clipper of each prepared parameter, by identity."""

_plain_norm, _plain_value = utils.clip_grad_norm_, utils.clip_grad_value_
_plain_with_norm = utils.clip_grads_with_norm_


def install() -> None:
    """Take the place of PyTorch's functions, for scripts that are imported from now on."""
    utils.clip_grads_with_norm_ = clip_grads_with_norm_
    for module in (utils, utils.clip_grad):
        module.clip_grad_norm_ = clip_grad_norm_  # type: ignore[attr-defined]
        module.clip_grad_value_ = clip_grad_value_  # type: ignore[attr-defined]


def watch(model: nn.Module, clipper: Clipper) -> None:
    """From now on `clipper` clips the gradients of `model`."""
    _clippers.update((id(parameter), clipper) for parameter in model.parameters())


@functools.wraps(_plain_norm)
def clip_grad_norm_(
    parameters: Tensor | Iterable[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    given = listed(parameters)
    clipper = _clipper_of(given)
    if clipper is None:
        return _plain_norm(given, max_norm, norm_type, error_if_nonfinite, foreach)
    if max_norm == math.inf:  # which only measures
        return measure(given, norm_type, error_if_nonfinite, foreach)
    if error_if_nonfinite:
        measure(given, norm_type, True)
    return clipper.by_norm(given, max_norm, norm_type)


@functools.wraps(_plain_with_norm)
def clip_grads_with_norm_(
    parameters: Tensor | Iterable[Tensor], max_norm: float, total_norm: Tensor, foreach: bool | None = None
) -> None:
    given = listed(parameters)
    clipper = _clipper_of(given)
    if clipper is None:
        _plain_with_norm(given, max_norm, total_norm, foreach)
    elif max_norm != math.inf:
        clipper.by_given_norm(given, max_norm, total_norm)


@functools.wraps(_plain_value)
def clip_grad_value_(parameters: Tensor | Iterable[Tensor], clip_value: float, foreach: bool | None = None) -> None:
    given = listed(parameters)
    clipper = _clipper_of(given)
    if clipper is None:
        _plain_value(given, clip_value, foreach)
    else:
        clipper.by_value(given, clip_value)


def _clipper_of(parameters: Iterable[Tensor]) -> Clipper | None:
    return next((_clippers[id(p)] for p in parameters if id(p) in _clippers), None)
