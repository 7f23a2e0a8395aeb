"""Show the coming batches of a loader that has processes of its own, by taking them from those processes early.

The processes work on copies of the dataset and have their own random states. When a batch is taken from them therefore
changes nothing in it. `preview.py` serves the loaders that load in the script's process.
"""

import weakref
from collections import deque
from typing import Any

from torch.utils.data import DataLoader

from paceline.utils.torch_private import new_loader_iterator, replace_loader_iterator


class ReadAhead:
    """Shows the batches from the current one on. Call `on_batch` with each that the loop gets.

    Args:
        loader: paceline's own copy of the script's loader, whose iterators this object replaces.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._current: Any = None
        self._number = 0
        self._iterator: weakref.ref[_Iterator] | None = None
        """A strong reference would keep the processes of a loop that has ended."""
        reference = weakref.ref(loader)

        def new_iterator() -> _Iterator:
            iterator = _Iterator(new_loader_iterator(reference()))
            self._iterator = weakref.ref(iterator)
            return iterator

        replace_loader_iterator(loader, new_iterator)

    @staticmethod
    def serves(loader: DataLoader[Any]) -> bool:
        """A subclass may do anything with its iterators, such as save their position."""
        return type(loader) is DataLoader and loader.num_workers > 0

    def on_batch(self, batch: Any, number: int) -> None:
        """Take the loop's batch, and its number in the loader's pass, from 1."""
        self._current = batch
        self._number = number

    def __call__(self, distance: int) -> Any:
        """Return the batch that comes `distance` after the current one, or None if it cannot be had."""
        if distance == 0:
            return self._current
        iterator = None if self._iterator is None else self._iterator()
        return None if iterator is None else iterator.peek(self._number + distance)


class _Iterator:
    """Yields what a loader's iterator does, and raises its exceptions at the same batches."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self._begin()

    def _begin(self) -> None:
        self._ahead: deque[Any] = deque()
        self._error: Exception | None = None
        """It follows the batches in `_ahead`."""
        self._latest: Any = None
        self._yielded = 0

    def _reset(self, *args: Any, **kwargs: Any) -> None:
        """A loader with persistent workers calls this for each further pass."""
        self._begin()
        self._inner._reset(*args, **kwargs)  # noqa: SLF001

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def __iter__(self) -> _Iterator:
        return self

    def __next__(self) -> Any:
        if self._error is not None and not self._ahead:
            try:
                raise self._error
            finally:
                self._error = None
        self._latest = self._ahead.popleft() if self._ahead else next(self._inner)
        self._yielded += 1
        return self._latest

    def peek(self, number: int) -> Any:
        """Return the batch with this number, or None. accelerate has already taken the one after the loop's."""
        index = number - self._yielded - 1
        if index < 0:
            return self._latest if index == -1 else None
        while len(self._ahead) <= index and self._error is None:
            try:
                self._ahead.append(next(self._inner))
            except Exception as error:  # That includes the end of the pass.
                self._error = error.with_traceback(None)  # Its frames would refer to this object.
        return self._ahead[index] if index < len(self._ahead) else None
