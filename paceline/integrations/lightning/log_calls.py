"""Record a step's calls of `self.log` on one machine, so that every machine can make them later."""

import contextlib
import numbers
from collections.abc import Iterator
from typing import Any

from torch import Tensor

LogCall = tuple[str, Any, tuple[Any, ...], dict[str, Any]]
"""The name, the value, and the further positional and keyword arguments."""


@contextlib.contextmanager
def recording(module: Any) -> Iterator[list[LogCall]]:
    """Yield a list that receives the block's calls of `module.log`, which log nothing."""
    calls: list[LogCall] = []

    def record(name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        calls.append((name, _sendable(value), args, {key: _sendable(each) for key, each in kwargs.items()}))

    with with_attribute(module, "log", record):
        yield calls


def replay(module: Any, calls: list[LogCall], batch: Any) -> None:
    """Make the calls of an earlier batch. Lightning weighs an epoch's mean by that batch's size."""
    results = module.trainer._results
    current = results.batch
    results.batch = batch
    results.batch_size = None
    for name, value, args, kwargs in calls:
        module.log(name, value, *args, **kwargs)
    results.batch = current
    results.batch_size = None


@contextlib.contextmanager
def with_attribute(module: Any, name: str, value: Any) -> Iterator[None]:
    """Set an instance attribute for a while."""
    attributes = vars(module)
    before = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        if before:
            attributes.update(before)
        else:
            del attributes[name]


def _sendable(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.detach().clone()
    return float(value) if isinstance(value, numbers.Real) and not isinstance(value, int) else value
