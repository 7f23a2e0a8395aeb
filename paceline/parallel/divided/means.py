"""Observe what each mean in a forward pass divides by, so that the means of several machines can be combined."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

CLASS_LOSSES = {functional.cross_entropy, functional.nll_loss}
ELEMENT_MEANS = {
    *(torch.mean, Tensor.mean, functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss),
    *(functional.huber_loss, functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits),
    functional.kl_div,
}
SUMS = {torch.sum, Tensor.sum}
QUOTIENTS = {torch.div, Tensor.div, Tensor.__truediv__}
SCALINGS = {torch.mul, Tensor.mul, Tensor.__mul__, Tensor.__rmul__, Tensor.neg, *QUOTIENTS}
CASTS = {Tensor.to, Tensor.float, Tensor.clone, Tensor.mean, torch.mean}


class MeanCounts(TorchFunctionMode):
    """Follows PyTorch's mean losses, `mean()` and quotients of two sums, through casts and constant factors.

    >>> with MeanCounts() as counts:
    ...     loss = functional.cross_entropy(torch.zeros(3, 2), torch.tensor([0, -100, 1])) * 0.5
    >>> counts.of(loss), counts.of(loss + 1)
    (2.0, None)
    """

    def __init__(self) -> None:
        super().__init__()
        self._counts: dict[int, tuple[Tensor, Tensor | int, int]] = {}
        """By id, each mean, its count and its version. Keeping the mean keeps its id unique."""
        self._sums: dict[int, Tensor] = {}

    def of(self, value: Any) -> float | None:
        """Return a number proportional to what `value` is a mean over, or None if it is no known mean."""
        mean, count, version = self._counts.get(id(value), (None, 0, 0))
        return float(count) if mean is not None and _version(mean) == version else None

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if type(result) is Tensor and result.ndim == 0 and args:
            if (count := self._count(func, args, kwargs or {})) is not None:
                self._counts[id(result)] = result, count, _version(result)
            elif func in SUMS:
                self._sums[id(result)] = result
        return result

    def _count(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Tensor | int | None:
        if (known := self._counts.get(id(args[0]))) is not None:
            is_scaled = func in SCALINGS and all(isinstance(each, int | float) for each in args[1:]) and not kwargs
            return known[1] if (is_scaled or func in CASTS) and _version(known[0]) == known[2] else None
        if func in QUOTIENTS:
            is_ratio = len(args) == 2 and id(args[1]) in self._sums and not args[1].requires_grad and not kwargs
            return args[1] if is_ratio else None
        if kwargs.get("reduction") == "sum":
            return None
        if func in CLASS_LOSSES and not args[1].is_floating_point():
            is_counted, weight = args[1] != kwargs["ignore_index"], kwargs["weight"]
            count: Tensor = is_counted.sum() if weight is None else weight[args[1][is_counted]].sum()
            return count
        is_weighted = kwargs.get("weight") is not None and func in (functional.mse_loss, functional.l1_loss)
        return args[0].numel() if (func in ELEMENT_MEANS or func in CLASS_LOSSES) and not is_weighted else None


def _version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else int(tensor._version)
