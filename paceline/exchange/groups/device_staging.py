"""All-reduce GPU tensors by staging them in host memory."""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

from paceline.exchange.groups.base import Group
from paceline.model.replica.device_transfer import HostCopy, is_streamed


class StagedGroup:
    """Wraps a host-memory `Group`. Copies from the device overlap with computation, and sums keep their order.

    `begin` blocks only for a CPU tensor, which must wait for the copies that were started before it.
    """

    def __init__(self, inner: Group) -> None:
        self.rank, self.size, self.device = inner.rank, inner.size, inner.device
        self._inner = inner
        self._copying: deque[tuple[Tensor, HostCopy]] = deque()
        self._summed: list[tuple[Tensor, Tensor]] = []

    def empty(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self._inner.empty(numel, dtype)

    def begin(self, values: Tensor) -> None:
        if values.is_cpu:
            self._begin_copied()
            self._inner.begin(values)
        elif self.size > 1:
            self._copying.append((values, HostCopy([(values, 0, values.numel())], values.dtype)))
            self._begin_copied(wait=False)

    def _begin_copied(self, wait: bool = True) -> None:
        while self._copying and (wait or self._copying[0][1].is_ready):
            values, fetched = self._copying.popleft()
            buffer = fetched.wait()
            self._inner.begin(buffer)
            self._summed.append((values, buffer))

    def finish(self) -> None:
        self._begin_copied()
        self._inner.finish()
        for values, buffer in self._summed:
            values.copy_(buffer.view(values.shape), non_blocking=is_streamed(values.device))
        self._summed.clear()

    def broadcast(self, values: Tensor, source: int) -> None:
        self._inner.broadcast(values, source)

    def abort(self) -> None:
        self._inner.abort()

    def close(self) -> None:
        self._copying.clear()
        self._summed.clear()
        self._inner.close()
