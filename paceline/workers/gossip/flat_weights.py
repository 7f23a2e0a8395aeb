"""View a model's trained parameters and floating-point buffers as one byte buffer for gossip."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

import torch
from torch import Tensor

from paceline.model.layout import MAX_SHARED_BUFFER_BYTES
from paceline.model.replica.cpu import Replica, unversioned
from paceline.model.spec import FROZEN
from paceline.model.tensor_bytes import dtype_of, same_bytes
from paceline.model.weighted_sums import BLOCK, sum_dtype, weighted_sum

Term = tuple[float, Tensor]
"""A mixing coefficient and a member's flat weights."""


class FlatWeights:
    """Packs, unpacks and averages a model's weights, except for the buffers at the indices in `skip`.

    Weights are sent in their own dtype and averaged in at least float32.
    """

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
                dtype = dtype.to_real()
                numel = 2 * numel
            if dtype.is_floating_point:
                found[dtype].append((is_buffer, index, numel))
        self._by_dtype = sorted(found.items(), key=lambda item: -item[0].itemsize)  # so that all are aligned
        self.nbytes = sum(dtype.itemsize * numel for dtype, places in self._by_dtype for _, _, numel in places)
        self.large_buffers = [
            is_buffer and numel * dtype.itemsize > MAX_SHARED_BUFFER_BYTES
            for dtype, places in self._by_dtype
            for is_buffer, _, numel in places
        ]
        """For each tensor of `split`, whether it is a buffer that is sent only after a change."""

    def counters(self) -> list[Tensor]:
        """Return the integer and boolean buffers, which are not averaged."""
        buffers = (unversioned(self._replica.buffer(index)) for index in self._buffers)
        return [buffer for buffer in buffers if not (buffer.is_floating_point() or buffer.is_complex())]

    def shapes(self) -> list[tuple[torch.Size, torch.dtype]]:
        """Return the shape and dtype of each tensor, in the order of `split`."""
        return [(tensor.shape, tensor.dtype) for (tensor,) in self._each()]

    def split(self, memory: Tensor) -> list[Tensor]:
        """Return a flat view into `memory` for each tensor."""
        return [values for _, values in self._each(memory)]

    def split_by_dtype(self, memory: Tensor) -> Iterator[Tensor]:
        """Yield a flat view into `memory` for each dtype."""
        start = 0
        for dtype, places in self._by_dtype:
            stop = start + dtype.itemsize * sum(numel for _, _, numel in places)
            yield memory[start:stop].view(dtype)
            start = stop

    @torch.no_grad()
    def read(self, memory: Tensor | None = None) -> Tensor:
        """Copy the model's weights into `memory` or a new buffer."""
        memory = torch.empty(self.nbytes, dtype=torch.uint8, device="cpu") if memory is None else memory
        for tensor, values in self._each(memory):
            values.view(tensor.shape).copy_(tensor)
        return memory

    @torch.no_grad()
    def write(self, memory: Tensor) -> None:
        """Copy `memory` into the model."""
        for tensor, values in self._each(memory):
            tensor.copy_(values.view(tensor.shape))

    @torch.no_grad()
    def mix(self, terms: Sequence[Term]) -> None:
        """Set the model to the weighted sum of the terms, in order. Blocks keep the partial sums in the CPU cache."""
        weights = [weight for weight, _ in terms]
        tensors = self._each(*(memory for _, memory in terms))
        are_buffers = [is_buffer for _, places in self._by_dtype for is_buffer, _, _ in places]
        for is_buffer, (tensor, *values) in zip(are_buffers, tensors, strict=True):
            if is_buffer and all(same_bytes(values[0], other) for other in values[1:]):
                tensor.copy_(values[0].view(tensor.shape))  # averaging would round a constant
                continue
            if not (tensor.is_cpu and tensor.is_contiguous()):
                tensor.copy_(weighted_sum(list(zip(weights, values, strict=True))).view(tensor.shape))
                continue
            is_wide = tensor.dtype == sum_dtype(tensor.dtype)
            for target, *blocks in zip(*(all_.split(BLOCK) for all_ in (tensor.view(-1), *values)), strict=True):
                total = weighted_sum(list(zip(weights, blocks, strict=True)), target if is_wide else None)
                if total.data_ptr() != target.data_ptr():
                    target.copy_(total)

    def _each(self, *memories: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield each model tensor together with its flat view into each of `memories`."""
        for (_, places), *parts in zip(self._by_dtype, *map(self.split_by_dtype, memories), strict=True):
            split = [part.split([numel for _, _, numel in places]) for part in parts]
            for (is_buffer, index, _), *values in zip(places, *split, strict=True):
                tensor = (
                    unversioned(self._replica.buffer(index)) if is_buffer else self._replica.parameter(index).detach()
                )
                yield torch.view_as_real(tensor) if tensor.is_complex() else tensor, *values
