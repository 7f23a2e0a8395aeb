"""Describe which elements of a whole tensor one rank holds."""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod

import torch
from torch import Tensor

Ranges = tuple[tuple[int, int], ...]


@dataclass(frozen=True)
class Region:
    """Ascending index ranges in each dimension of a tensor of `shape`.

    The local tensor keeps the order of the elements, so a flat range of the whole tensor is a flat range of it too.

    >>> columns = Region.whole((2, 4)).select(1, [(2, 4)])
    >>> columns.take(torch.arange(8).view(2, 4)).tolist(), columns.local_range(3, 7)
    ([[2, 3], [6, 7]], slice(1, 3, None))
    """

    shape: tuple[int, ...]
    ranges: tuple[Ranges, ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """Return the region of all elements."""
        return cls(tuple(shape), tuple(((0, size),) for size in shape))

    @cached_property
    def local_shape(self) -> tuple[int, ...]:
        return tuple(sum(stop - start for start, stop in ranges) for ranges in self.ranges)

    @property
    def is_whole(self) -> bool:
        return self.local_shape == self.shape

    def select(self, dim: int, ranges: Iterable[tuple[int, int]]) -> Region:
        """Keep these ascending ranges of the local tensor's dimension `dim`."""
        kept = []
        for low, high in ranges:
            offset = 0
            for start, stop in self.ranges[dim]:
                first = max(start, start + low - offset)
                last = min(stop, start + high - offset)
                if first < last:
                    kept.append((first, last))
                offset += stop - start
        return Region(self.shape, (*self.ranges[:dim], tuple(kept), *self.ranges[dim + 1 :]))

    def chunk(self, dim: int, index: int, count: int) -> Region:
        """Keep one of `count` chunks, sized as by `torch.chunk`. The last ones may be empty."""
        size = -(-self.local_shape[dim] // count)
        return self.select(dim, [(index * size, (index + 1) * size)])

    def take(self, whole: Tensor) -> Tensor:
        """Return the local part of a whole tensor, as a view if possible."""
        for dim, ranges in enumerate(self.ranges):
            parts = [whole.narrow(dim, start, stop - start) for start, stop in ranges or [(0, 0)]]
            whole = parts[0] if len(parts) == 1 else torch.cat(parts, dim)
        return whole

    def put(self, whole: Tensor, local: Tensor) -> None:
        """Write the local part into a whole tensor, which undoes `take`."""
        places = []
        for ranges in self.ranges:
            offsets = itertools.accumulate((stop - start for start, stop in ranges), initial=0)
            spans = zip(ranges, itertools.pairwise(offsets), strict=True)
            places.append([(slice(*outer), slice(*inner)) for outer, inner in spans])
        for box in itertools.product(*places):
            whole[tuple(outer for outer, _ in box)].copy_(local[tuple(inner for _, inner in box)])

    def local_range(self, start: int, stop: int) -> slice:
        """Return the flat range of the local tensor that lies in this flat range of the whole tensor."""
        return slice(self._count_before(start), self._count_before(stop))

    def positions(self, start: int, stop: int) -> slice | Tensor:
        """Return a slice or mask that selects the local elements from `whole.flatten()[start:stop]`."""
        if self.is_whole:
            return slice(0, stop - start)
        row = prod(self.shape[1:])
        if len(self.ranges[0]) == 1 and self.local_shape[1:] == self.shape[1:]:
            return slice(*(min(max(edge * row, start), stop) - start for edge in self.ranges[0][0]))
        mask = self._mask(0)[start // row : -(-stop // row)]
        for dim in range(1, len(self.shape)):
            mask = mask.unsqueeze(-1) & self._mask(dim)
        return mask.flatten()[start % row :][: stop - start]

    def _mask(self, dim: int) -> Tensor:
        mask = torch.zeros(self.shape[dim], dtype=torch.bool, device="cpu")
        for start, stop in self.ranges[dim]:
            mask[start:stop] = True
        return mask

    def _count_before(self, position: int) -> int:
        if position >= prod(self.shape):
            return prod(self.local_shape)
        count = 0
        for dim, ranges in enumerate(self.ranges):
            index, position = divmod(position, prod(self.shape[dim + 1 :]))
            count += sum(max(min(index, stop) - start, 0) for start, stop in ranges) * prod(self.local_shape[dim + 1 :])
            if not any(start <= index < stop for start, stop in ranges):
                break
        return count
