"""Surround the script's backward passes, for a worker's checks and for the gradient hooks of a split model."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

_observers: dict[int, tuple[Callable[[Any], None], Callable[[], None]]] = {}
"""The arguments of `observing`, by the id of the worker's thread."""

Scope = Callable[[Any], contextlib.AbstractContextManager[None]]

_scopes: list[Scope] = []
"""A split model has its process to itself, and autograd may start an inner pass in another thread."""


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


@contextlib.contextmanager
def surrounding(scope: Scope) -> Iterator[None]:
    """Run every backward pass in `scope(roots)`, unless it creates a graph. That includes the passes within another."""
    _scopes.append(scope)
    try:
        yield
    finally:
        _scopes.remove(scope)


def surrounded(backward: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(backward)
    def wrapper(tensors: Any, *args: Any, **kwargs: Any) -> None:
        creates_graph = args[2] if len(args) > 2 else kwargs.get("create_graph")
        if creates_graph or not _scopes:
            return backward(tensors, *args, **kwargs)
        with _scopes[-1](tensors):
            return backward(tensors, *args, **kwargs)

    return wrapper
