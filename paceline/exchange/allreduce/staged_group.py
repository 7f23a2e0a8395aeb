"""Sums of values on devices, made in host memory."""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

from paceline.exchange.allreduce.group import Group
from paceline.state.staging import Fetched, is_streamed


class StagedGroup:
    """A `Group` that sums in host memory, `inner`, for a member whose gradients are on a device. They go there beside
    what the device computes, and into the sum in the order in which they were begun: `begin` waits for none of them,
    unless it is given values in host memory, which come behind them."""

    def __init__(self, inner: Group) -> None:
        self.rank, self.size, self.device = inner.rank, inner.size, inner.device
        self._inner = inner
        self._leaving: deque[tuple[Tensor, Fetched]] = deque()
        self._summed: list[tuple[Tensor, Tensor]] = []

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self._inner.empty(numel, dtype)

    def begin(self, values: Tensor) -> None:
        if values.is_cpu:
            self._leave()
            self._inner.begin(values)
        elif self.size > 1:
            self._leaving.append((values, Fetched([(values, 0, values.numel())], values.dtype)))
            self._leave(wait=False)

    def _leave(self, wait: bool = True) -> None:
        while self._leaving and (wait or self._leaving[0][1].is_here):
            values, fetched = self._leaving.popleft()
            room = fetched.wait()
            self._inner.begin(room)
            self._summed.append((values, room))

    def finish(self) -> None:
        self._leave()
        self._inner.finish()
        for values, room in self._summed:
            values.copy_(room.view(values.shape), non_blocking=is_streamed(values.device))
        self._summed.clear()

    def broadcast(self, values: Tensor, source: int) -> None:
        self._inner.broadcast(values, source)

    def abort(self) -> None:
        self._inner.abort()

    def close(self) -> None:
        self._leaving.clear()
        self._summed.clear()
        self._inner.close()
