"""Measure many gradients with few kernels, and remember which ones a norm has proved finite."""

import contextlib
import math
import weakref
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from paceline.model.weighted_sums import sum_dtype
from paceline.utils.torch_private import foreach_norm, get_version


@torch.no_grad()
def norms_of(tensors: Iterable[Tensor], norm_type: float = 2.0) -> list[float]:
    """Return the norm of each tensor that has elements, in no particular order.

    The tensors must be on one device, for which this waits once. Half precision is accumulated in float32.

    >>> norms_of([torch.tensor([3.0, 4.0]), torch.empty(0), torch.ones(4, dtype=torch.bfloat16)])
    [5.0, 2.0]
    """
    by_dtype = defaultdict[torch.dtype, list[Tensor]](list)
    for tensor in tensors:
        if tensor.numel():
            by_dtype[tensor.dtype].append(tensor.coalesce().values() if tensor.is_sparse else tensor)
    norms: list[Tensor] = []
    for dtype, group in by_dtype.items():
        norms += foreach_norm(group, norm_type, dtype=sum_dtype(dtype))
    return torch.stack(norms).tolist() if norms else []


class FiniteGradients:
    """Checks that gradients are finite, without reading those again whose clipping norm was finite.

    A proof lasts until its gradient is written to or replaced. It does not keep the gradient alive.
    """

    def __init__(self) -> None:
        self._proofs: dict[int, tuple[weakref.ref[Tensor], int]] = {}
        """The proven gradients and their version counters, by identity."""

    def remember(self, gradients: Sequence[Tensor]) -> None:
        """Record that these gradients are finite now."""
        with contextlib.suppress(RuntimeError):  # An inference tensor has no version counter.
            self._proofs = {id(each): (weakref.ref(each), get_version(each)) for each in gradients}

    def check(self, gradients: Sequence[Tensor]) -> bool:
        """Return True if all are finite. False may also mean that a sum of finite elements has overflowed."""
        proofs = self._proofs
        self._proofs = {}
        unproven = []
        for gradient in gradients:
            proof = proofs.get(id(gradient))
            if proof is None or proof[0]() is not gradient or proof[1] != get_version(gradient):
                unproven.append(gradient)
        if unproven and unproven[0].is_cpu:  # A CPU has no foreach kernels, and sums faster than it takes norms.
            sums = [(each.to_dense() if each.is_sparse else each).sum(dtype=sum_dtype(each.dtype)) for each in unproven]
            return bool(torch.stack(sums).sum().isfinite())
        return math.isfinite(sum(norms_of(unproven)))
