"""Free the models of earlier calls of the train function.

Opacus and Trainer leave them in reference cycles, and Python's collector does not notice that a GPU fills up.
"""

import gc
import itertools
import weakref
from collections.abc import Iterable
from typing import Any

from torch import nn

_watched: list[weakref.ref[Any]] = []
_cached: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""What has survived a full collection, because the script keeps it."""


def watch(things: Iterable[Any]) -> None:
    """Note a call's models and optimizers, without keeping them alive."""
    for thing in things:
        parameters = itertools.islice(thing.parameters(), 1) if isinstance(thing, nn.Module) else ()
        _watched.extend(weakref.ref(each) for each in (thing, *parameters) if id(each) not in _cached)


def collect() -> None:
    """Run the collector, but only as far as the watched objects need. A full collection outlasts a small round."""
    for generation in range(3):
        if any(each() is not None for each in _watched):
            gc.collect(generation)
    _cached.update({id(alive): alive for each in _watched if (alive := each()) is not None})
    _watched.clear()
