"""Show a worker's checks the loss before each backward pass, and the gradients after it."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

_observers: dict[int, tuple[Callable[[Any], None], Callable[[], None]]] = {}
"""The arguments of `observing`, by the id of the worker's thread."""


@contextlib.contextmanager
def observing(before: Callable[[Any], None], after: Callable[[], None]) -> Iterator[None]:
    """Call these functions around this thread's backward passes, but not around those within another."""
    thread = threading.get_ident()
    _observers[thread] = before, after
    yield
    _observers.pop(thread, None)


def observed(backward: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(backward)
    def wrapper(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if (found := _observers.pop(thread := threading.get_ident(), None)) is None:
            return backward(tensors, *args, **kwargs)
        try:
            found[0](tensors)
            backward(tensors, *args, **kwargs)
            return found[1]()
        finally:
            _observers[thread] = found

    return wrapper
