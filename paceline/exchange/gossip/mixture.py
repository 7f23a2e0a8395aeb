"""What gossip averages of a model: all trained parameters and floating buffers, as one plain memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

import torch
from torch import Tensor

from paceline.state.layout import MAX_SHARED_BUFFER_BYTES
from paceline.state.replica import Replica, unseen
from paceline.state.spec import FROZEN
from paceline.state.sums import BLOCK, weighted_sum, wide
from paceline.state.tensors import dtype_of, same_bytes

Term = tuple[float, Tensor]
"""A weight, and the memory of a member's values."""


class Mixture:
    """Values are sent as the model has them, and averaged in float32 at least. `counts` are the buffers that are no
    averages, which stay each worker's own. The buffers at the indices in `skip` are left out."""

    def __init__(self, replica: Replica, skip: Collection[int] = ()) -> None:
        self._replica = replica
        spec = replica.spec
        self._buffers = [index for index in range(len(spec.buffers)) if index not in skip]
        found = defaultdict[torch.dtype, list[tuple[bool, int, int]]](list)
        averaged = [(False, i, t.dtype, t.numel) for i, t in enumerate(spec.tensors) if t.group != FROZEN]
        averaged += [(True, i, t.dtype, t.numel) for i, t in enumerate(spec.buffers) if i not in skip]
        for is_buffer, index, name, numel in averaged:
            dtype = dtype_of(name)
            if dtype.is_complex:
                dtype, numel = dtype.to_real(), 2 * numel
            if dtype.is_floating_point:
                found[dtype].append((is_buffer, index, numel))
        self._places = sorted(found.items(), key=lambda item: -item[0].itemsize)  # so that all are aligned
        self.nbytes = sum(dtype.itemsize * numel for dtype, places in self._places for _, _, numel in places)
        self.large_buffers = [
            is_buffer and numel * dtype.itemsize > MAX_SHARED_BUFFER_BYTES
            for dtype, places in self._places
            for is_buffer, _, numel in places
        ]
        """For each tensor of `split`, whether it is a buffer that is sent only after a change."""

    def counts(self) -> list[Tensor]:
        """As they are now."""
        buffers = (unseen(self._replica.buffer(index)) for index in self._buffers)
        return [buffer for buffer in buffers if not (buffer.is_floating_point() or buffer.is_complex())]

    def shapes(self) -> list[tuple[torch.Size, torch.dtype]]:
        """What each of the tensors is that `split` gives."""
        return [(tensor.shape, tensor.dtype) for (tensor,) in self._each()]

    def split(self, memory: Tensor) -> list[Tensor]:
        """The values of each tensor in such a memory, flat."""
        return [values for _, values in self._each(memory)]

    def parts(self, memory: Tensor) -> Iterator[Tensor]:
        """The values of each dtype in such a memory."""
        start = 0
        for dtype, places in self._places:
            stop = start + dtype.itemsize * sum(numel for _, _, numel in places)
            yield memory[start:stop].view(dtype)
            start = stop

    @torch.no_grad()
    def read(self, memory: Tensor | None = None) -> Tensor:
        """A copy of the model's values, in this memory or a new one."""
        memory = torch.empty(self.nbytes, dtype=torch.uint8) if memory is None else memory
        for tensor, values in self._each(memory):
            values.view(tensor.shape).copy_(tensor)
        return memory

    @torch.no_grad()
    def write(self, memory: Tensor) -> None:
        """Give the model these values."""
        for tensor, values in self._each(memory):
            tensor.copy_(values.view(tensor.shape))

    @torch.no_grad()
    def mix(self, terms: Sequence[Term]) -> None:
        """Give the model this average, which is added up in the order of the terms. A block at a time, so that each
        value is read once, and written once."""
        weights = [weight for weight, _ in terms]
        tensors = self._each(*(memory for _, memory in terms))
        for is_large_buffer, (tensor, *values) in zip(self.large_buffers, tensors, strict=True):
            if is_large_buffer and all(same_bytes(values[0], other) for other in values[1:]):
                tensor.copy_(values[0].view(tensor.shape))  # averaging would round a constant
                continue
            if not (tensor.is_cpu and tensor.is_contiguous()):
                tensor.copy_(weighted_sum(list(zip(weights, values, strict=True))).view(tensor.shape))
                continue
            is_wide = tensor.dtype == wide(tensor.dtype)
            for target, *blocks in zip(*(all_.split(BLOCK) for all_ in (tensor.view(-1), *values)), strict=True):
                total = weighted_sum(list(zip(weights, blocks, strict=True)), target if is_wide else None)
                if total.data_ptr() != target.data_ptr():
                    target.copy_(total)

    def _each(self, *memories: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Each tensor of the model as it is now, and its values in these memories, flat."""
        for (_, places), *parts in zip(self._places, *map(self.parts, memories), strict=True):
            split = [part.split([numel for _, _, numel in places]) for part in parts]
            for (is_buffer, index, _), *values in zip(places, *split, strict=True):
                tensor = unseen(self._replica.buffer(index)) if is_buffer else self._replica.parameter(index).detach()
                yield torch.view_as_real(tensor) if tensor.is_complex() else tensor, *values
