"""Clip by one norm that spans several optimizers, or parameters that no optimizer trains.

The first optimizer to step sends the other gradients along, so the backend measures the norm of the whole average.
Every worker then scales its remaining gradients by the same factor, which scales their average by that factor too.
`SplitJointClip` is the variant for a model that is split over several processes, called ranks.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from paceline.model.weighted_sums import sum_dtype
from paceline.train.exchange.optimizer_control import clip_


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
        self._trained = {}
        self._untrained = {}  # so that zero_grad() frees the memory


class SplitJointClip(JointClip):
    """The joint clip of a split worker whose steps are not averaged with those of other workers.

    Say the script clips an encoder and a decoder in one call, and each has its own optimizer. The encoder's `step()`
    calls `gather`, which measures the norm of both and clips the encoder. It then calls `finish`, which clips the
    decoder by the same norm.

    Args:
        windows: The optimizers whose gradients count towards the norm.
        untrained: The other parameters whose gradients count, by name.
        measure: Takes this rank's gradients by name, and returns the L2 norm over all ranks. It is a collective.
        scale: Takes parameters, a limit and a norm, and clips this rank's gradients of those parameters.
    """

    def __init__(
        self,
        windows: Sequence[ClipTarget],
        untrained: Mapping[str, Tensor],
        measure: Callable[[Mapping[str, Tensor]], float],
        scale: Callable[[Iterable[Tensor], float, float], None],
    ) -> None:
        super().__init__(windows, untrained)
        self._measure = measure
        self._scale = scale
        self._untrained_names = set(untrained)
        """The same on all ranks, whereas `_untrained` has only the gradients that this rank holds."""

    def spans(self, windows: Sequence[ClipTarget], untrained: Mapping[str, Tensor]) -> bool:
        """Return whether the norm is measured over exactly these gradients."""
        return list(windows) == list(self.windows) and untrained.keys() == self._untrained_names

    @torch.no_grad()
    def gather(
        self, first: ClipTarget, accumulated: Mapping[str, Tensor] | None, weight: float, on_bad: Callable[[str], None]
    ) -> dict[str, Tensor]:
        """Measure the norm, and clip the gradients of `first`. No other worker needs any, so the result is empty.

        `accumulated` is not read, because a split worker has put those gradients into `.grad`. Nor is `on_bad` called.
        """
        self._own_norm = self._measure(_gradients(first.parameters) | self._others(first, weight))
        self.limits = {target: limit for target, limit in self.limits.items() if self._can_scale(target)}
        self._scale(first.parameters.values(), self.limits[first], self._own_norm)
        return {}

    def _can_scale(self, target: ClipTarget | str) -> bool:
        """Return whether `finish` would find a target here. Another rank may hold an untrained parameter's gradient."""
        is_untrained_name = isinstance(target, str)
        return target in self._untrained if is_untrained_name else target in self.windows


def _gradients(parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}


def _flat(gradient: Tensor) -> Tensor:
    dense = gradient.detach().to_dense().to(sum_dtype(gradient.dtype))
    return (torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense).reshape(-1)
