"""Warn when a step averages a buffer in which each worker has collected something from its own batch."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor, nn

from paceline.model.replica.device_transfer import read_all
from paceline.train.checks.local_gradients import Report

CHECKED_AVERAGES = 6
ROUNDING = 1e-5

BATCH_NORM = re.compile(r"(running|moving)_(mean|var)")
"""PyTorch's and Keras's names for the statistics of batch norm, which are meant to be averaged."""

AVERAGED = (
    "the buffer {} has another value for each share of the batch, and the step averages these values",
    "a mean over the batch gives one process's result. Combine a count, a sum or a maximum before you write it, with "
    "worker.all_gather(name, value.tolist(), per_rank=True)",
)


class AveragedBufferCheck:
    """Warns at most once. `wait` returns when the results of a step have arrived."""

    def __init__(self, report: Report, wait: Callable[[], object]) -> None:
        self._report, self._wait = report, wait
        self._names: list[str] = []
        self._checks_left = CHECKED_AVERAGES

    def watch(self, model: nn.Module, names: Iterable[str]) -> None:
        self._model = model
        self._names = [n for n in names if model.get_buffer(n).is_floating_point() and not BATCH_NORM.search(n)]

    @contextlib.contextmanager
    def averaging(self) -> Iterator[None]:
        """Surround code that averages the buffers. It changes only those that were unequal."""
        before = self._norms() if self._names and self._checks_left else {}
        yield
        if before:
            self._wait()
            self._checks_left, now = self._checks_left - 1, self._norms()
            if name := next((n for n, norm in before.items() if (now[n] - norm).abs() > ROUNDING * norm), None):
                self._checks_left = 0
                self._report(AVERAGED[0].format(name), AVERAGED[1])

    @torch.no_grad()
    def _norms(self) -> dict[str, Tensor]:
        buffers = {name: self._model.get_buffer(name) for name in self._names}
        norms = {name: each.float().norm() for name, each in buffers.items() if not each.is_sparse}
        return dict(zip(norms, read_all(list(norms.values())), strict=True))
