"""Split a model into fragments that local SGD exchanges at different steps."""

from collections.abc import Sequence


def balanced(sizes: Sequence[int], count: int) -> list[range]:
    """Split the indices of `sizes` into at most `count` non-empty, consecutive ranges of similar total size.

    >>> balanced([4, 1, 1, 2, 4], 3)
    [range(0, 1), range(1, 4), range(4, 5)]
    """
    count = min(count, len(sizes))
    parts = []
    start = 0
    left = sum(sizes)
    for part in range(count, 0, -1):
        goal = left / part
        size = 0
        stop = start
        while stop < len(sizes) - part + 1 and (stop == start or size + sizes[stop] / 2 <= goal):
            size += sizes[stop]
            stop += 1
        stop = len(sizes) if part == 1 else stop
        parts.append(range(start, stop))
        left -= sum(sizes[start:stop])
        start = stop
    return parts
