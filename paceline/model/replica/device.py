"""The replica for a model on an accelerator, whose copies overlap with computation."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from paceline.model.layout import Chunk, Layout
from paceline.model.replica.cpu import Replica, unversioned
from paceline.model.replica.device_transfer import HostCopy, is_streamed, pinned_copy
from paceline.model.spec import FROZEN, ModelSpec
from paceline.model.tensor_bytes import Bytes, as_bytes, dtype_of, flat, from_bytes, same_bytes
from paceline.utils.torch_private import foreach_copy_


class DeviceReplica(Replica):
    """A replica with asynchronous transfers. `load` only enqueues its copy, ahead of the device's later work. The last
    loaded values of each non-frozen chunk stay in host memory."""

    def __init__(self, model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> None:
        super().__init__(model, layout, spec, remember)
        self._host_copies: dict[int, Tensor] = {}
        self._loaded = self._host_copies if remember else None

    def fetch(
        self, chunk: Chunk, instead: Mapping[str, Tensor] | None = None
    ) -> tuple[tuple[int, ...] | None, HostCopy]:
        """Start copying the result of `gradients` to the host."""
        found = [(i, self.contributed(chunk, span.tensor, instead)) for i, span in enumerate(chunk.slices)]
        ranges = [(t, chunk.slices[i].start, chunk.slices[i].stop) for i, t in found if t is not None]
        present = None if len(ranges) == len(found) else tuple(i for i, t in found if t is not None)
        return present, HostCopy(ranges, dtype_of(chunk.dtype))

    def values(self, chunk: Chunk) -> list[memoryview]:
        return [as_bytes(span) for span in self._to_host(chunk).split([span.numel for span in chunk.slices])]

    def _to_host(self, chunk: Chunk) -> Tensor:
        ranges = [(self.tensor(chunk, span.tensor), span.start, span.stop) for span in chunk.slices]
        return HostCopy(ranges, dtype_of(chunk.dtype)).wait()

    @torch.no_grad()
    def load(self, chunk: Chunk, payload: Bytes) -> None:
        new = from_bytes(payload, dtype_of(chunk.dtype), (chunk.numel,))
        held = self._host_copies.get(chunk.index)
        if held is None or not same_bytes(held, new) or self._may_have_changed(chunk):
            held = pinned_copy(new)
            self._to_device(chunk, held)
            if chunk.kind != "frozen":
                self._host_copies[chunk.index] = held
        self._mark_loaded(chunk, None)

    def _may_have_changed(self, chunk: Chunk) -> bool:
        return chunk.kind == "buffer" or any(self._tracker.is_dirty(span.tensor) for span in chunk.slices)

    def _to_device(self, chunk: Chunk, values: Tensor) -> None:
        targets = []
        sources = []
        for span, new in zip(chunk.slices, values.split([span.numel for span in chunk.slices]), strict=True):
            target = self.tensor(chunk, span.tensor)
            target = unversioned(target) if chunk.kind == "buffer" else target.detach()
            if span.numel == target.numel():
                targets.append(target)
                sources.append(new.view(target.shape))
            elif target.is_contiguous():
                targets.append(target.view(-1)[span.start : span.stop])
                sources.append(new)
            else:
                whole = flat(target)
                whole[span.start : span.stop].copy_(new, non_blocking=True)
                target.copy_(whole.view(target.shape))
        if targets:
            foreach_copy_(targets, sources, non_blocking=True)

    def accept_edits(self, chunks: Sequence[Chunk]) -> None:
        for chunk in chunks:
            if chunk.kind != "frozen":
                self._host_copies[chunk.index] = self._to_host(chunk)
            self._mark_loaded(chunk, None)
        if chunks:
            self.finish_load()


def replica_of(model: nn.Module, layout: Layout, spec: ModelSpec, remember: bool = False) -> Replica:
    """Build the replica that suits the model's device."""
    named = dict(model.named_parameters())
    tensors = [*(named[tensor.name] for tensor in spec.tensors if tensor.group != FROZEN), *model.buffers()]
    kind = DeviceReplica if any(is_streamed(tensor.device) for tensor in tensors) else Replica
    return kind(model, layout, spec, remember)
