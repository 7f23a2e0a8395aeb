"""Downsample a stream in bounded memory."""

from collections.abc import Iterable, Iterator

MAX_POINTS = 8192


class Downsampled[T]:
    """Keeps the first item, the last, and up to `most` evenly spaced ones. `most` must be even.

    >>> list(Downsampled(range(7), most=8)), list(Downsampled(range(100), most=8))
    ([0, 1, 2, 3, 4, 5, 6], [0, 16, 32, 48, 64, 80, 96, 99])
    """

    def __init__(self, items: Iterable[T] = (), most: int | None = None) -> None:
        self._most = most or MAX_POINTS
        self._kept: list[T] = []
        self._last: list[T] = []
        self._every = 1
        self._count = 0
        for item in items:
            self.add(item)

    def add(self, item: T) -> None:
        if self._count % self._every:
            self._last = [item]
        else:
            self._kept.append(item)
            self._last = []
            if len(self._kept) > self._most:
                del self._kept[1::2]
                self._every *= 2
        self._count += 1

    def __iter__(self) -> Iterator[T]:
        yield from self._kept
        yield from self._last
