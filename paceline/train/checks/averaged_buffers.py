"""Warn when a step averages a buffer in which each worker has collected something from its own batch."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn

from paceline.train.checks.local_gradients import Report

CHECKED_STEPS = 3
ROUNDING = 1e-5

BATCH_NORM = re.compile(r"(running|moving)_(mean|var)")
"""PyTorch's and Keras's names for the statistics of batch norm, which are meant to be averaged."""

AVERAGED = (
    "the forward pass changes the buffer {} differently for each share of the batch, and the step averages the results",
    "a mean over the batch gives one process's result. Combine a count, a sum or a maximum with worker.all_gather, and "
    "write it in the loop",
)


class AveragedBufferCheck:
    """Compares the named buffers after a backward pass and after the step. It warns at most once."""

    def __init__(self, model: nn.Module, names: Iterable[str], report: Report) -> None:
        self._model, self._report = model, report
        self._names = [n for n in names if model.get_buffer(n).is_floating_point() and not BATCH_NORM.search(n)]
        self._before: dict[str, Tensor] = {}
        self._steps = 0

    def after_backward(self) -> None:
        if self._steps < CHECKED_STEPS:
            self._before = self._norms()

    def after_step(self, wait: Callable[[], object]) -> None:
        """`wait` returns when the step's results have arrived."""
        if not self._before:
            return
        wait()
        before, self._before, self._steps = self._before, {}, self._steps + 1
        for name, norm in self._norms().items():
            if (norm - before[name]).abs() > ROUNDING * norm:
                self._steps = CHECKED_STEPS
                self._report(AVERAGED[0].format(name), AVERAGED[1])
                return

    @torch.no_grad()
    def _norms(self) -> dict[str, Tensor]:
        buffers = {name: self._model.get_buffer(name) for name in self._names}
        return {name: each.float().norm() for name, each in buffers.items() if not each.is_sparse}
