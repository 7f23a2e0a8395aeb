"""Decide who adds which part of a gradient, in which order the peers are served, and where the buckets end."""

import heapq
from collections.abc import Collection, Iterable, Mapping

from torch import Tensor

MIN_BUCKET_BYTES = 64 << 10
"""Each peer is sent at least so much of a bucket."""

BYTES_PER_SLICE = 48 << 10
"""Every peer gets its own message of a bucket, so more ranks need fewer buckets to spend no more time on messages."""

MAX_BUCKET_BYTES = 2**25
"""A bucket ends at this size at the latest, which limits the memory for joining its tensors."""

MAX_IMBALANCE = 1 / 16
"""A leaf is small if it has at most this part of the bytes that one rank adds up."""

BUCKET_ENDS = tuple(end / 64 for end in (1, 2, 4, 8, 16, 24, 32, 40, 47, 52, 56, 59, 61, 62, 63, 64))
"""The shares of all gradient bytes at which a bucket ends. Each bucket waits for the device once, so there are few.
The first ones are small so that the link starts early, and the last ones so that little remains after the pass."""


def slice_count(size: int) -> int:
    """Return the number of slices into which so many ranks cut each term.

    Each of N ranks adds one slice of all terms, and sends that sum to the others. It thus sends and receives
    2 (N - 1) / N gradients, as in a ring, but in two latencies. Two ranks swap whole terms, which saves the second.

    >>> slice_count(2), slice_count(8)
    (1, 8)
    """
    return size if size > 2 else 1


def assign_small_leaves(leaves: Mapping[int, Tensor], size: int, slow_ranks: Collection[int] = ()) -> dict[int, int]:
    """Return for each small leaf the rank that adds up all of it. Only the others are cut into slices.

    A slice costs Python time whatever its length, so cutting every leaf would make that time grow with the ranks.
    Consecutive leaves go to different ranks, so that each bucket uses all links. The `slow_ranks` get none, so that
    their links carry one gradient each way in place of nearly two.

    >>> import torch
    >>> assign_small_leaves(dict(enumerate(map(torch.empty, [2, 900, 1, 1, 1, 1]))), 3)
    {0: 0, 2: 1, 3: 2, 4: 1, 5: 2}
    """
    if slice_count(size) == 1:
        return {}
    sizes = {index: leaf.numel() * leaf.itemsize for index, leaf in leaves.items()}
    max_bytes = MAX_IMBALANCE * sum(sizes.values()) / size
    loads = [(0, rank) for rank in range(size) if rank not in slow_ranks] or [(0, 0)]
    ranks = {}
    for index, nbytes in sorted(sizes.items()):
        if nbytes <= max_bytes:
            load, rank = loads[0]
            ranks[index] = rank
            heapq.heapreplace(loads, (load + nbytes, rank))
    return ranks


def sending_order(rank: int, size: int) -> list[int]:
    """Return a rank's peers. Each rank starts with another one, so that all links are in use.

    >>> sending_order(1, 4)
    [2, 3, 0]
    """
    return [(rank + offset) % size for offset in range(1, size)]


def min_part_bytes(size: int, sent_share: float) -> float:
    """Return the fewest bytes of gradients that are worth a message among `size` ranks, before any compression."""
    return max(MIN_BUCKET_BYTES / sent_share, BYTES_PER_SLICE * slice_count(size))


class BucketSchedule:
    """Decides where the buckets of `size` ranks end, while the gradients of `tensors` arise in any order.

    A codec sends only the `sent_share` of their bytes. Each bucket costs as much Python time as without it.
    """

    def __init__(self, tensors: Iterable[Tensor], size: int, sent_share: float = 1.0) -> None:
        total_bytes = sum([each.numel() * each.itemsize for each in tensors])
        self._ends = [share * total_bytes for share in BUCKET_ENDS]
        self._min_bytes = min_part_bytes(size, sent_share) * slice_count(size)
        self._seen_bytes = 0
        self._end = self._next_end()

    def ends_bucket(self, gradient: Tensor) -> bool:
        """Count a gradient, and return whether it is the last of its bucket."""
        self._seen_bytes += gradient.numel() * gradient.itemsize
        if self._seen_bytes < self._end:
            return False
        self._end = self._next_end()
        return True

    def _next_end(self) -> float:
        planned = [end for end in self._ends if end >= self._seen_bytes + self._min_bytes]
        return min([*planned, self._seen_bytes + MAX_BUCKET_BYTES])
