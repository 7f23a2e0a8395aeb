"""Keep the metrics and samples of replayed epochs from accelerate's trackers, which already have the true ones."""

import contextlib
import inspect
from collections.abc import Iterable, Iterator
from typing import Any

WRITING_PREFIXES = ("log", "add_")
"""These cover the methods of accelerate's trackers, TensorBoard's writer, and the runs of W&B and Comet."""


@contextlib.contextmanager
def muted(trackers: Iterable[Any]) -> Iterator[None]:
    """Drop what is written to the trackers, and to the objects that `get_tracker(unwrap=True)` returns."""
    owners = [owner for each in trackers for owner in (each, getattr(each, "tracker", None))]
    with contextlib.ExitStack() as undo:
        for owner in (each for each in owners if hasattr(each, "__dict__")):
            for name, _ in inspect.getmembers_static(type(owner), inspect.isfunction):
                if name.startswith(WRITING_PREFIXES) and name not in vars(owner):
                    vars(owner)[name] = _drop
                    undo.callback(vars(owner).pop, name, None)
        yield


def _drop(*_args: Any, **_kwargs: Any) -> None:
    pass
