"""Make PyTorch's clipping functions clip a prepared model's averaged gradient, as they would in one process."""

import contextlib
import functools
import math
from collections.abc import Iterable, Iterator

from torch import Tensor, nn
from torch.nn import utils

from paceline.train.optim.deferred_clipping import Clipper, listed

_clippers: dict[int, Clipper] = {}
"""The clipper of each prepared parameter, by identity."""

plain_clip_grad_norm_ = utils.clip_grad_norm_
_plain_value = utils.clip_grad_value_
_plain_with_norm = utils.clip_grads_with_norm_
_plain_total_norm = utils.get_total_norm


@contextlib.contextmanager
def watching(parameters: list[nn.Parameter], clipper: Clipper) -> Iterator[None]:
    """Send clipping calls for these parameters to `clipper`."""
    _clippers.update((id(parameter), clipper) for parameter in parameters)
    yield
    for parameter in parameters:
        _clippers.pop(id(parameter), None)


@functools.wraps(plain_clip_grad_norm_)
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
        return plain_clip_grad_norm_(given, max_norm, norm_type, error_if_nonfinite, foreach)
    if max_norm == math.inf:  # the script only measures
        return clipper.measure(given, norm_type, error_if_nonfinite, foreach)
    if error_if_nonfinite:
        clipper.measure(given, norm_type, True)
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


@functools.wraps(_plain_total_norm)
def get_total_norm(
    tensors: Tensor | Iterable[Tensor],
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    given = [tensors] if isinstance(tensors, Tensor) else list(tensors)
    for clipper in set(_clippers.values()):
        if (parameters := clipper.split_parameters_of(given)) is not None:
            return clipper.measure(parameters, norm_type, error_if_nonfinite, foreach)
    return _plain_total_norm(given, norm_type, error_if_nonfinite, foreach)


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
