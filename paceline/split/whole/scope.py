"""The scope in which a split model's modules show this rank's shards, instead of the script's stand-ins."""

import contextlib
from collections.abc import Iterator

depth = 0
"""The number of open `using_shards` blocks.

A rank is a process, and autograd may continue its work in another thread, so this is not thread-local.
"""


@contextlib.contextmanager
def using_shards() -> Iterator[None]:
    """Run code that only some ranks may be in, such as a pipeline stage. It also serves as a decorator."""
    global depth
    depth += 1
    try:
        yield
    finally:
        depth -= 1


@contextlib.contextmanager
def using_stand_ins() -> Iterator[None]:
    """Suspend `using_shards`, for code that all ranks run together."""
    global depth
    outer_depth = depth
    depth = 0
    try:
        yield
    finally:
        depth = outer_depth


def is_using_shards() -> bool:
    return depth > 0
