"""What one optimizer has gathered for its next step: micro-batches of an accumulation window, and how to clip."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.train.drawn import Gradients
from paceline.train.joint_clip import JointClip
from paceline.train.tables import Tables
from paceline.watch.records import NOTICE, notice

LEFT_OUT = (
    f"{NOTICE}a worker has left out a step after clip_grad_norm_(): the norm is its own until the step, so others may "
    'have made theirs. on_nan = "skip" leaves out what is not finite, and clipping bounds the rest'
)


class Window:
    """Holds the weighted mean of the gradients of all micro-batches so far, of `weight` in all."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], tables: Tables) -> None:
        self.parameters = parameters
        self.gradients = Gradients(parameters.values(), tables)
        self.tables = tables
        self.weight = 0.0
        self.max_norm: float | None = None
        self.max_value: float | None = None
        self.joint: JointClip | None = None
        self._kept: dict[str, Tensor] = {}
        self._norms: list[Tensor] = []

    def clip(
        self,
        norm: float | None = None,
        value: float | None = None,
        measured: Tensor | None = None,
        joint: JointClip | None = None,
    ) -> None:
        """Clip the next step's average. Of several clips, the narrowest holds. `measured` is this worker's own norm,
        which the script has; it will be the average's. `joint` is set if the norm includes other gradients.
        Raises ModelError where gradients came between two clips, or their norms span different gradients."""
        if not self.gradients.clip():
            self.max_norm = self.max_value = self.joint = None
            if self._norms and not self.weight:
                self._norms.clear()
                notice(LEFT_OUT)
        if measured is not None:
            self._norms.append(measured)
        if norm is not None:
            if self.max_norm is not None and joint is not self.joint:
                what = "clipping one optimizer's gradients by two norms over different parameters"
                raise ModelError(what, "clip each parameter by one norm in a step")
            self.joint = joint
            self.max_norm = min(norm, self.max_norm or norm)
        if value is not None:
            self.max_value = min(value, self.max_value or value)

    def fold(self, weight: float) -> None:
        """Add the parameters' gradients, of a micro-batch of this weight, and take them off the parameters."""
        total = self.weight + weight
        share = weight / total if total else 0.0
        for name, parameter in self.parameters.items():
            kept = self._kept.get(name)
            gradient = parameter.grad
            if kept is not None:
                kept.mul_(1 - share)
            parameter.grad = None
            if gradient is None or not share:  # what does not count may not be finite
                continue
            wide = torch.float32 if gradient.dtype in (torch.float16, torch.bfloat16) else gradient.dtype
            if kept is None:
                self._kept[name] = gradient.to(wide, copy=True).mul_(share)
            else:
                kept.add_(gradient.to(wide), alpha=share)
        self.tables.fold(share)
        self.weight = total

    @property
    def accumulated(self) -> list[Tensor]:
        """The mean gradients of the micro-batches so far."""
        return list(self._kept.values())

    def mean_with(self, gradients: Mapping[str, Tensor], weight: float) -> dict[str, Tensor]:
        """Return the mean that one more micro-batch would give, without changing the window."""
        if not self.weight:
            return dict(gradients)
        share = weight / (self.weight + weight)
        mean = {name: kept * (1 - share) for name, kept in self._kept.items()}
        for name, gradient in gradients.items() if share else ():
            mean[name] = mean[name].add_(gradient, alpha=share) if name in mean else gradient * share
        return mean

    def close(self) -> tuple[dict[str, Tensor], float]:
        """The mean, by parameter name, and its weight. The next window begins."""
        found = self._kept, self.weight
        self._kept, self.weight = {}, 0.0
        return found

    def clear(self, norm: float | None = None) -> None:
        """Forget what was gathered, and how to clip. `norm` is the average's, where the step was clipped by it."""
        self.close()
        self.max_norm = self.max_value = self.joint = None
        for measured in self._norms:
            measured.fill_(measured if norm is None else norm)
        self._norms.clear()
