"""The accumulated gradients and clipping limits of an optimizer's next step."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.train.data.gradient_tracker import GradientTracker
from paceline.train.optim.joint_clipping import JointClip
from paceline.train.optim.sparse_gradients import SparseGradients
from paceline.utils.log import notice

SKIPPED_STEP = (
    "a worker skipped a step after clip_grad_norm_(), whose norm is local, so other workers may have stepped. Always "
    'call optimizer.step(), and use on_nan = "skip" for non-finite gradients'
)


class Window:
    """An accumulation window: the weighted mean gradient of the micro-batches so far, and their total `weight`."""

    def __init__(
        self,
        parameters: Mapping[str, nn.Parameter],
        tables: SparseGradients,
        tracker: type[GradientTracker] = GradientTracker,
    ) -> None:
        self.parameters = parameters
        self.gradients = tracker(parameters.values(), tables)
        self.tables = tables
        self.weight = 0.0
        self.max_norm: float | None = None
        self.max_value: float | None = None
        self.joint: JointClip | None = None
        self._mean: dict[str, Tensor] = {}
        self._norms: list[Tensor] = []

    def clip(
        self,
        norm: float | None = None,
        value: float | None = None,
        measured: Tensor | None = None,
        joint: JointClip | None = None,
    ) -> None:
        """Record a limit for the next step's averaged gradient. The smallest of several limits applies.

        The step writes the average's norm into `measured`. `joint` is set if the norm includes other gradients.
        """
        if not self.gradients.mark_clipped():
            self.max_norm = self.max_value = self.joint = None
            if self._norms and not self.weight:
                self._norms.clear()
                notice(SKIPPED_STEP)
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

    @property
    def max_norm_unless_joint(self) -> float | None:
        """The limit on the norm, or None if that norm includes more than this optimizer's gradients."""
        return None if self.joint else self.max_norm

    def accumulate(self, weight: float) -> None:
        """Move a micro-batch's gradients from the parameters into the mean."""
        total = self.weight + weight
        share = weight / total if total else 0.0
        for name, parameter in self.parameters.items():
            kept = self._mean.get(name)
            gradient = parameter.grad
            if kept is not None:
                kept.mul_(1 - share)
            parameter.grad = None
            if gradient is None or not share:  # a gradient of weight 0 may be non-finite
                continue
            wide = torch.float32 if gradient.dtype in (torch.float16, torch.bfloat16) else gradient.dtype
            if kept is None:
                self._mean[name] = gradient.to(wide, copy=True).mul_(share)
            else:
                kept.add_(gradient.to(wide), alpha=share)
        self.tables.accumulate(share)
        self.weight = total

    @property
    def accumulated(self) -> list[Tensor]:
        """The mean gradients of the micro-batches so far."""
        return list(self._mean.values())

    def mean_with(self, gradients: Mapping[str, Tensor], weight: float) -> dict[str, Tensor]:
        """Return the mean that one more micro-batch would give, without changing the window."""
        if not self.weight:
            return dict(gradients)
        share = weight / (self.weight + weight)
        mean = {name: kept * (1 - share) for name, kept in self._mean.items()}
        for name, gradient in gradients.items() if share else ():
            mean[name] = mean[name].add_(gradient, alpha=share) if name in mean else gradient * share
        return mean

    def close(self) -> tuple[dict[str, Tensor], float]:
        """Return the mean by parameter name and its weight, and start the next window."""
        found = self._mean, self.weight
        self._mean = {}
        self.weight = 0.0
        return found

    def put_back(self, gradients: Mapping[str, Tensor]) -> None:
        """Make the mean that `close` has returned the parameters' `.grad`."""
        for name, gradient in gradients.items():
            parameter = self.parameters[name]
            parameter.grad = gradient.to(parameter.dtype)

    def clear(self, norm: float | None = None) -> None:
        """Reset the gradients and limits. `norm` is the averaged gradient's norm, if the step measured it."""
        self.close()
        self.max_norm = self.max_value = self.joint = None
        for measured in self._norms:
            measured.fill_(measured if norm is None else norm)
        self._norms.clear()
