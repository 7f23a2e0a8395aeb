"""Multiply a CPU's small micro-batches as fast as a whole batch, by rearranging each weight once for all of them.

MKL otherwise packs a weight anew for every product, and is slow on rows whose length is a multiple of a memory page.
A layout is used only where a trial has given the same bits as the plain product, so it never changes a result.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn import functional

MIN_ELEMENTS = 2**17
ROWS = range(16, 257)
"""The sizes of a micro-batch, in tokens, at which a layout repays its cost."""

PAGE_ELEMENTS, PADDING = 1024, 16

MEMORY_FACTOR = 5
"""A packed weight reserves up to this many times its size, although it touches little more than that size."""

Product = Callable[[Tensor, Tensor | None], Tensor]


class WeightLayouts:
    """Keeps the rearranged weights of one pass. Call `clear` before the weights can change."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._products: dict[tuple[int, int, bool], Product] = {}

    def multiply(self, rows: Tensor, matrix: Tensor, bias: Tensor | None = None) -> Tensor:
        """Return `rows @ matrix + bias`, where `matrix` is a weight or its transpose."""
        if not self.is_enabled or torch.is_grad_enabled() or not _may_gain(rows, matrix, bias):
            return _plain(matrix)(rows, bias)
        key = matrix.data_ptr(), len(rows), matrix.is_contiguous()
        if key not in self._products:
            trial = len(rows), tuple(matrix.shape), matrix.is_contiguous(), bias is not None, torch.get_num_threads()
            self._products[key] = _rearranged(matrix, len(rows)) if _is_exact(*trial) else _plain(matrix)
        return self._products[key](rows, bias)

    def clear(self) -> None:
        self._products.clear()


def _may_gain(rows: Tensor, matrix: Tensor, bias: Tensor | None) -> bool:
    is_plain = matrix.is_cpu and all(each.dtype is torch.float32 for each in (rows, matrix, bias) if each is not None)
    if not (is_plain and rows.is_contiguous() and len(rows) in ROWS and matrix.numel() >= MIN_ELEMENTS):
        return False
    return matrix.shape[1] % PAGE_ELEMENTS == 0 if matrix.is_contiguous() else matrix.T.is_contiguous()


def _plain(matrix: Tensor) -> Product:
    return lambda rows, bias: functional.linear(rows, matrix.T, bias)


def _rearranged(matrix: Tensor, count: int) -> Product:
    if matrix.is_contiguous():
        return _plain(matrix.new_empty(len(matrix), matrix.shape[1] + PADDING)[:, :-PADDING].copy_(matrix))
    packed = torch.ops.mkl._mkl_reorder_linear_weight(matrix.T, count)
    return lambda rows, bias: torch.ops.mkl._mkl_linear(rows, packed, matrix.T, bias, count)


@functools.cache
def _is_exact(count: int, shape: tuple[int, int], is_contiguous: bool, has_bias: bool, _threads: int) -> bool:
    """Compare both products on random numbers. Return False if this build of PyTorch has no MKL."""
    if not torch.backends.mkl.is_available():
        return False
    draw = functools.partial(torch.rand, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    rows, bias = draw(count, shape[0]), draw(shape[1]) if has_bias else None
    matrix = draw(shape) if is_contiguous else draw(shape[::-1]).T
    try:
        return _rearranged(matrix, count)(rows, bias).equal(_plain(matrix)(rows, bias))
    except (AttributeError, RuntimeError):  # These operators are not part of PyTorch's public interface.
        return False
