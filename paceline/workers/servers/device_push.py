"""Push gradients from a GPU to the parameter servers through host memory."""

import threading
from collections import deque
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from paceline.model.layout import Chunk
from paceline.model.replica.device import DeviceReplica
from paceline.model.replica.device_transfer import HostCopy
from paceline.train.exchange.gradient_changes import SentGradients
from paceline.workers.servers.push import Pusher, SentChunk
from paceline.workers.servers.shared_memory import GradientSegment


class DevicePusher(Pusher):
    """Copies each chunk to the host once backward has produced it, and sends it when the copy is done.

    Backward never waits for a copy. The step waits chunk by chunk, while the device still computes later ones.
    """

    def __init__(self, replica: DeviceReplica, *others: Any) -> None:
        self._staged = replica
        self._watches = [SentGradients() for _ in replica.spec.optimizers]
        self._fetched: dict[int, tuple[tuple[int, ...] | None, HostCopy]] = {}
        self._copying: deque[Chunk] = deque()
        self._resent_optimizers: set[int] = set()
        self._lock = threading.Lock()
        super().__init__(replica, *others)

    def _make_buffer(self, chunk: Chunk, segment: GradientSegment | None) -> Tensor | None:
        return super()._make_buffer(chunk, segment) if segment is not None and chunk.shard in self._shared else None

    def on_gradient(self, chunks: list[Chunk]) -> None:
        with self._lock:  # PyTorch has a thread for each device of a model
            super().on_gradient(chunks)

    def _send_early(self, chunk: Chunk) -> None:
        found = [(part, self._staged.gradient(part.tensor)) for part in chunk.slices]
        is_sparse = any(gradient is None or gradient.layout is not torch.strided for _, gradient in found)
        if is_sparse or chunk.index in self._fetched:  # densifying could block on the device
            return
        for part, gradient in found:
            if part.start == 0 and gradient is not None:  # once per tensor, before `fetch` creates views
                self._watches[chunk.optimizer_index].record(part.tensor, gradient)
        self._fetched[chunk.index] = self._staged.fetch(chunk)
        self._copying.append(chunk)
        while self._copying and self._fetched[self._copying[0].index][1].is_ready:
            self._client.send_to_shards([self._frame(self._copying.popleft(), None)])

    def finish(self, optimizer_index: int, gradients: Mapping[str, Tensor] | None) -> bool:
        copying = [chunk for chunk in self._copying if chunk.optimizer_index == optimizer_index]
        self._copying = deque(chunk for chunk in self._copying if chunk.optimizer_index != optimizer_index)
        for chunk in self._optimizer_chunks[optimizer_index]:
            is_out = chunk.index in self._fetched or chunk.index in self._sent
            if gradients is None and is_out and not self._is_changed(chunk):
                continue
            if is_out:
                self._resent_optimizers.add(optimizer_index)
            self._fetched[chunk.index] = self._staged.fetch(chunk, gradients)
        if optimizer_index not in self._resent_optimizers:
            for chunk in copying:  # while the device still computes the next ones
                self._client.send_to_shards([self._frame(chunk, None)])
        return super().finish(optimizer_index, gradients)

    def _is_changed(self, chunk: Chunk) -> bool:
        gradients = [(part.tensor, self._staged.gradient(part.tensor)) for part in chunk.slices]
        return self._watches[chunk.optimizer_index].is_changed(gradients)

    def _has_changed(self, chunk: Chunk, sent: SentChunk) -> bool:
        return chunk.index in self._fetched

    def _was_resent(self, optimizer_index: int) -> bool:
        return optimizer_index in self._resent_optimizers

    def _gather(self, chunk: Chunk, gradients: Mapping[str, Tensor] | None) -> tuple[tuple[int, ...] | None, Tensor]:
        present, fetched = self._fetched.pop(chunk.index)
        values = fetched.wait()
        buffer = self._buffers[chunk.index]
        return present, values if buffer is None else buffer[: values.numel()].copy_(values)

    def reset(self, optimizer_index: int) -> None:
        super().reset(optimizer_index)
        self._watches[optimizer_index].clear()
        self._resent_optimizers.discard(optimizer_index)
        self._copying = deque(chunk for chunk in self._copying if chunk.optimizer_index != optimizer_index)
        for chunk in self._optimizer_chunks[optimizer_index]:
            self._fetched.pop(chunk.index, None)
