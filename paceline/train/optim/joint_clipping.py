"""Clip by one norm that spans several optimizers, or parameters that no optimizer trains.

The first optimizer to step sends the other gradients along, so the backend measures the norm of the whole average.
Every worker then scales its remaining gradients by the same factor, which scales their average by that factor too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from paceline.exchange.common.optimizer_control import clip_
from paceline.model.weighted_sums import sum_dtype


class ClipTarget(Protocol):
    """The members of an optimizer's accumulation window that a joint clip uses."""

    parameters: Mapping[str, nn.Parameter]
    joint: JointClip | None
    max_norm: float | None

    @property
    def accumulated(self) -> list[Tensor]: ...

    def mean_with(self, gradients: Mapping[str, Tensor], weight: float) -> dict[str, Tensor]: ...


class JointClip:
    """A pending clip.

    Args:
        windows: The optimizers whose gradients count towards the norm.
        untrained: The other parameters whose gradients count, by name.

    Attributes:
        limits: The maximum norm for each optimizer's window and each untrained name. Others are only measured.
        norms: The tensors in which the script holds the norm.
        is_finished: The first optimizer has stepped, and `norms` hold the norm of the average.
    """

    def __init__(self, windows: Sequence[ClipTarget], untrained: Mapping[str, Tensor]) -> None:
        self.windows = windows
        self.limits: dict[ClipTarget | str, float] = {}
        self.norms: list[Tensor] = []
        self._untrained = _gradients(untrained)
        self._trained = {window: _gradients(window.parameters) for window in windows}
        self._own_norm: float | None = None
        self.is_finished = False

    def spans(self, windows: Sequence[ClipTarget], untrained: Mapping[str, Tensor]) -> bool:
        """Return True if the norm is measured over exactly these gradients."""
        return list(windows) == list(self.windows) and untrained.keys() == self._untrained.keys()

    @torch.no_grad()
    def gather(
        self, first: ClipTarget, accumulated: Mapping[str, Tensor] | None, weight: float, on_bad: Callable[[str], None]
    ) -> dict[str, Tensor] | None:
        """Return the other gradients as flat real tensors, or None if one of them is not finite.

        Args:
            first: The optimizer that steps.
            accumulated: Its gradients, if they come from an accumulation window.
            weight: The weight of the last micro-batch, which the other optimizers have not accumulated yet.
            on_bad: Called with the name of an untrained parameter whose gradient is not finite.
        """
        others = {name: _flat(gradient) for name, gradient in self._others(first, weight).items() if gradient.numel()}
        own = self._trained[first] if accumulated is None else accumulated
        self._own_norm = float(torch.nn.utils.get_total_norm([*map(_flat, own.values()), *others.values()]))
        if math.isfinite(self._own_norm):
            return others
        bad = next((name for name, gradient in others.items() if not gradient.isfinite().all()), None)
        if bad in self._untrained:  # other optimizers report theirs when they step
            on_bad(bad)
        return others if bad is None else None

    def _others(self, first: ClipTarget, weight: float) -> dict[str, Tensor]:
        others = dict(self._untrained)
        for window, gradients in self._trained.items():
            if window is not first:
                others |= window.mean_with(gradients, weight)
        return others

    @torch.no_grad()
    def finish(self, first: ClipTarget, norm: float | None) -> None:
        """Scale the remaining gradients after `first` has stepped. `norm` is None if the step was not averaged."""
        self.is_finished = True
        if norm is None:
            norm = float(self.norms[-1]) if self._own_norm is None else self._own_norm
        for measured in self.norms:
            measured.fill_(norm)
        for target, limit in self.limits.items():
            if isinstance(target, str):
                gradients = [self._untrained[target]]
            elif target is not first and target.joint is self:
                target.joint = target.max_norm = None
                gradients = [*self._trained[target].values(), *target.accumulated]
            else:
                continue
            clip_(gradients, norm, limit, if_nan=0.0)
        self._trained, self._untrained = {}, {}  # so that zero_grad() frees the memory


def _gradients(parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}


def _flat(gradient: Tensor) -> Tensor:
    dense = gradient.detach().to_dense().to(sum_dtype(gradient.dtype))
    return (torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense).reshape(-1)
