"""Push gradients to the parameter servers, chunk by chunk during the backward pass or all at the step."""

from __future__ import annotations

import functools
import math
import time
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor

from paceline.exchange.client.connection import Client
from paceline.exchange.client.server_links import ShardFrame
from paceline.exchange.common.gradient_changes import SentGradient
from paceline.exchange.servers.compression import ChunkCodec, Residuals, offloaded
from paceline.exchange.servers.frozen_tensors import FrozenTensors
from paceline.exchange.servers.shared_memory import GradientSegment
from paceline.model.layout import Chunk
from paceline.model.replica.cpu import Replica
from paceline.model.scratch import offload
from paceline.model.tensor_bytes import as_bytes, bytes_to_read, dtype_of, from_bytes, on_gradient
from paceline.protocol import messages as m

MAX_RESENT_STEPS = 2
"""A phase stops overlapping with backward after this many consecutive steps had to resend gradients."""

Phase = tuple[int, int]
"""An optimizer group, and the group that stepped last. In a GAN, the critic's gradients are used after a generator
step, but those from the generator's backward pass, after a critic step, are discarded."""


@dataclass(slots=True)
class SentChunk:
    """A sent chunk's sum, the residuals to keep if it is applied and, if it was sent early, its gradients.

    Its payload of `nbytes` was queued at the `time.perf_counter` time `queued_s`.
    """

    total: float
    residuals: Residuals
    attempt: int
    gradients: list[SentGradient]
    nbytes: int
    queued_s: float


class Pusher:
    """Sends a step's gradients to the shards.

    With overlap, a chunk is sent once backward has produced it. It is resent at the step if a second backward pass,
    unscaling or clipping has changed it. The servers in `shared` read shared memory; the others get encoded chunks.
    """

    def __init__(
        self,
        replica: Replica,
        client: Client,
        steps: Sequence[int],
        segment: GradientSegment | None,
        shared: set[int],
        early: bool,
        codec: ChunkCodec,
        frozen: FrozenTensors,
    ) -> None:
        self._replica = replica
        self._client = client
        self._frozen = frozen
        self._steps = steps
        self._overlaps = early
        self.is_paused = False
        """While set, no gradient is sent before the step."""
        self._stepped = len(steps) - 1
        self._phases: dict[int, Phase] = {}
        self._resent_steps: Counter[Phase] = Counter()
        self._chunks = [chunk for chunk in replica.layout.chunks if chunk.kind != "frozen"]
        self._optimizer_chunks = [
            [chunk for chunk in self._chunks if chunk.optimizer_index == index] for index in range(len(steps))
        ]
        self.codec = codec
        """Encodes the next chunks. It may be replaced at any time, and the residuals then carry over."""
        self._residuals: dict[int, Residuals] = {chunk.index: {} for chunk in self._chunks}
        self._shared = shared
        self._buffers = {chunk.index: self._make_buffer(chunk, segment) for chunk in self._chunks}
        self._sent: dict[int, SentChunk] = {}
        self._ready: dict[int, int] = {}
        if early:
            self._install_hooks()

    def _make_buffer(self, chunk: Chunk, segment: GradientSegment | None) -> Tensor | None:
        """Allocate a buffer if the chunk goes to shared memory, joins several tensors, or is compared at the step."""
        dtype = dtype_of(chunk.dtype)
        if segment is not None and chunk.shard in self._shared:
            return from_bytes(segment.gradient(chunk.index, chunk.nbytes), dtype, (chunk.numel,))
        return (
            offload(torch.empty(chunk.numel, dtype=dtype, device="cpu"))
            if self._overlaps or len(chunk.slices) > 1
            else None
        )

    def _install_hooks(self) -> None:
        chunks: dict[int, list[Chunk]] = {}
        for chunk in self._chunks:
            for part in chunk.slices if chunk.kind == "param" else ():
                chunks.setdefault(part.tensor, []).append(chunk)
        for tensor, where in chunks.items():
            on_gradient(self._replica.parameter(tensor), functools.partial(_gradient_hook, weakref.ref(self), where))

    def on_gradient(self, chunks: list[Chunk]) -> None:
        """Record a new gradient that belongs to these chunks, and send the complete ones."""
        for chunk in chunks:
            phase = chunk.optimizer_index, self._stepped
            if self.is_paused or self._resent_steps[phase] >= MAX_RESENT_STEPS:
                continue
            count = self._ready[chunk.index] = self._ready.get(chunk.index, 0) + 1
            if count == len(chunk.slices) and chunk.index not in self._sent:
                self._phases[chunk.optimizer_index] = phase
                self._send_early(chunk)

    def _send_early(self, chunk: Chunk) -> None:
        self._client.send_to_shards([self._frame(chunk, None, early=True)])

    def finish(self, optimizer_index: int, gradients: Mapping[str, Tensor] | None) -> bool:
        """Send unsent and changed chunks. `gradients` overrides `.grad`. Return False if a value may not be finite."""
        finite = True
        notices: list[ShardFrame] = []  # batched for shared memory, because each one wakes the server
        for chunk in self._optimizer_chunks[optimizer_index]:
            sent = self._sent.get(chunk.index)
            if sent is None or gradients is not None or self._has_changed(chunk, sent):
                frame = self._frame(chunk, gradients, 0 if sent is None else sent.attempt + 1)
                if chunk.shard in self._shared:
                    notices.append(frame)
                else:
                    self._client.send_to_shards([frame])
            finite = finite and math.isfinite(self._sent[chunk.index].total)
        if notices:
            self._client.send_to_shards(notices)
        if (phase := self._phases.pop(optimizer_index, None)) is not None:
            self._resent_steps[phase] = self._resent_steps[phase] + 1 if self._was_resent(optimizer_index) else 0
        return finite

    def _was_resent(self, optimizer_index: int) -> bool:
        return bool(self.resend_counts(optimizer_index))

    def total(self, optimizer_index: int) -> float:
        """The sum of all elements of the step's gradient."""
        return sum(self._sent[chunk.index].total for chunk in self._optimizer_chunks[optimizer_index])

    def resend_counts(self, optimizer_index: int) -> dict[int, int]:
        """Return the number of resent chunks in this step, by shard."""
        counts: dict[int, int] = {}
        for chunk in self._optimizer_chunks[optimizer_index]:
            if (sent := self._sent.get(chunk.index)) is not None and sent.attempt:
                counts[chunk.shard] = counts.get(chunk.shard, 0) + sent.attempt
        return counts

    def commit_residuals(self, optimizer_index: int) -> None:
        """Keep the codec's residuals, because the step was applied."""
        for chunk in self._optimizer_chunks[optimizer_index]:
            if (sent := self._sent.get(chunk.index)) is not None:
                self._residuals[chunk.index] = sent.residuals

    def reset(self, optimizer_index: int) -> None:
        """Prepare for an optimizer group's next step."""
        self._stepped = optimizer_index
        self._ready.clear()
        for chunk in self._optimizer_chunks[optimizer_index]:
            self._sent.pop(chunk.index, None)

    def upload(self, optimizer_index: int) -> tuple[int, float]:
        """Return the bytes that this step has queued for the links, and the time at which it queued the last ones."""
        chunks = self._optimizer_chunks[optimizer_index]
        sent = [self._sent[chunk.index] for chunk in chunks if chunk.index in self._sent]
        return sum(each.nbytes for each in sent), max((each.queued_s for each in sent), default=0.0)

    def state_dict(self) -> dict[str, Any]:
        """Return the codec's error-feedback state."""
        return self.codec.pack(self._chunks, self._residuals)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state:
            encoded = [chunk for chunk in self._chunks if chunk.shard not in self._shared]
            self._residuals |= self.codec.unpack(encoded, state)

    def _frame(
        self, chunk: Chunk, gradients: Mapping[str, Tensor] | None, attempt: int = 0, early: bool = False
    ) -> ShardFrame:
        present, values = self._gather(chunk, gradients)
        if chunk.kind == "buffer" and self._frozen.is_unchanged(chunk, [bytes_to_read(values)]):
            present, values = (), values[:0]
        total = _total(values) if chunk.kind == "param" else 0.0
        shared = chunk.shard in self._shared
        residuals = self._residuals[chunk.index]
        payload: list[memoryview] = []
        if not shared:
            blobs, residuals = self.codec.encode(chunk, present, values, residuals)
            residuals = offloaded(residuals)
            payload = [as_bytes(blob) for blob in blobs]
        watched = self._watch(chunk, values) if early and present is None else []
        nbytes = sum(part.nbytes for part in payload)
        self._sent[chunk.index] = SentChunk(total, residuals, attempt, watched, nbytes, time.perf_counter())
        codec = "" if shared else self.codec.name
        push = m.Push(self._steps[chunk.optimizer_index], chunk.index, present, attempt, shared, codec)
        return chunk.shard, chunk.index, push, payload

    def _gather(self, chunk: Chunk, gradients: Mapping[str, Tensor] | None) -> tuple[tuple[int, ...] | None, Tensor]:
        """Concatenate a chunk's gradients, into its buffer if it has one."""
        return self._replica.gradients(chunk, gradients, self._buffers[chunk.index])

    def _watch(self, chunk: Chunk, values: Tensor) -> list[SentGradient]:
        copies = values.split_with_sizes([span.numel for span in chunk.slices])
        return [
            SentGradient(cast(Tensor, self._replica.gradient(span.tensor)), copy, span.start)
            for span, copy in zip(chunk.slices, copies, strict=True)
        ]

    def _has_changed(self, chunk: Chunk, sent: SentChunk) -> bool:
        now = (self._replica.gradient(span.tensor) for span in chunk.slices)
        return not sent.gradients or any(map(SentGradient.is_changed, sent.gradients, now))


def _gradient_hook(pusher: weakref.ref[Pusher], chunks: list[Chunk], _: Tensor) -> None:
    """The reference is weak so that the model does not keep the buffers alive after the run."""
    if (found := pusher()) is not None:
        found.on_gradient(chunks)


def _total(values: Tensor) -> float:
    """Return the sum of the elements, which is not finite if any element is not."""
    if values.is_complex():
        values = torch.view_as_real(values)
    return values.sum(dtype=torch.float64 if values.dtype == torch.float64 else torch.float32).item()
