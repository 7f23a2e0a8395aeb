"""Collect and accumulate the gradients of sparse embedding tables."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model.sparse.table_shard import merge
from paceline.model.tensor_bytes import dtype_of
from paceline.nn import Embedding

Terms = list[tuple[float, np.ndarray, Tensor]]
"""Terms of a sum of rows: coefficient, ids, gradients."""


class SparseGradients:
    """The gradients of the tables that are updated with one optimizer."""

    def __init__(self, modules: Sequence[Embedding]) -> None:
        self._modules = modules
        self._window: list[Terms] = [[] for _ in modules]

    def __len__(self) -> int:
        return len(self._modules)

    @property
    def arrivals(self) -> int:
        return sum(module.arrivals for module in self._modules)

    @property
    def has_gradients(self) -> bool:
        return any(module.has_gradients for module in self._modules)

    def accumulate(self, share: float) -> None:
        """Add this micro-batch's gradients, which make up `share` of the window's mean."""
        for index, module in enumerate(self._modules):
            kept = [(c * (1 - share), ids, gradients) for c, ids, gradients in self._window[index]]
            self._window[index] = kept + [(share, ids, gradients) for ids, gradients in module.gradients()]

    def take(self) -> tuple[tuple[np.ndarray, Tensor], ...]:
        """Remove and return each table's gradient, as distinct ids [n] and rows [n, dim]."""
        found = []
        for index, module in enumerate(self._modules):
            parts = self._window[index] + [(1.0, ids, gradients) for ids, gradients in module.gradients()]
            self._window[index] = []
            found.append(merge(parts) if parts else _empty_gradient(module))
        return tuple(found)

    def __contains__(self, module: Embedding) -> bool:
        return any(module is own for own in self._modules)

    def prefetch(self, module: Embedding, ids: Any, steps: int) -> None:
        """Request the rows of a batch that is computed `steps` versions from now. Raises ModelError for invalid ids."""
        if not isinstance(ids, Tensor):
            try:
                ids = torch.as_tensor(ids)
            except TypeError, ValueError, RuntimeError:
                raise ModelError(
                    f"prefetch of table {module.spec.name}: the function returned {type(ids).__name__} for a batch",
                    "return the batch's ids as a tensor or a list",
                ) from None
        module.prefetch(ids, steps)

    def clear(self) -> None:
        """Forget the gradients since the last step, as `optimizer.zero_grad()` does."""
        for module in self._modules:
            module.gradients()

    def scale(self, factor: float) -> None:
        """Multiply the gradients since the last step."""
        for module in self._modules:
            module.scale_gradients(factor)


def _empty_gradient(module: Embedding) -> tuple[np.ndarray, Tensor]:
    return np.empty(0, np.int64), torch.empty((0, module.spec.dim), dtype=dtype_of(module.spec.dtype), device="cpu")
