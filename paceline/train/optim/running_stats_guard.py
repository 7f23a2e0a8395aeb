"""Protect running statistics, such as batch norm's, which one non-finite batch would corrupt permanently."""

from collections.abc import Iterable

import torch
from torch import nn

from paceline.model.replica.cpu import unversioned


class RunningStatsGuard:
    """Keeps a copy of the named buffers from the last step. Buffers that start out non-finite are ignored."""

    def __init__(self, model: nn.Module, names: Iterable[str]) -> None:
        buffers = {name: model.get_buffer(name) for name in names}
        self._model = model
        self._snapshots = {n: b.clone() for n, b in buffers.items() if b.is_floating_point() and b.isfinite().all()}

    @torch.no_grad()
    def restore_non_finite(self) -> None:
        """Roll back non-finite buffers before they are sent."""
        for name, kept in self._snapshots.items():
            buffer = unversioned(self._model.get_buffer(name))
            if not buffer.is_cpu:
                buffer.copy_(torch.where(buffer.isfinite().all(), buffer, kept))  # An `if` would wait for the device.
            elif not buffer.isfinite().all():
                buffer.copy_(kept)

    def snapshot(self) -> None:
        for name, kept in self._snapshots.items():
            kept.copy_(self._model.get_buffer(name))
