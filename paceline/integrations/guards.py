"""Make the main-process guards of accelerate, Transformers and Lightning false on all machines but the first.

The libraries derive their guards from the process's index. That must stay 0 on all machines, because programs also use
it to select their rows and seeds. So the guards themselves are replaced. This module imports none of the libraries,
since `paceline run` uses it as soon as a program has imported one.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

_suspensions = 0


@contextlib.contextmanager
def following_index() -> Iterator[None]:
    """Let `process_index` decide again, which paceline sets while a library saves."""
    global _suspensions
    _suspensions += 1
    try:
        yield
    finally:
        _suspensions -= 1


def close_in_state(state_class: type, is_first_on_host: bool, cleanup: contextlib.ExitStack) -> None:
    """Close the guards of accelerate's `PartialState`. Those for a host's first process may stay open."""
    for name in ("is_main_process", "is_last_process"):
        close(state_class, name, cleanup)
    for name in ("on_main_process", "on_last_process", "on_process"):
        replace(state_class, name, _skipped, cleanup)
    if not is_first_on_host:
        close(state_class, "is_local_main_process", cleanup)
        for name in ("on_local_main_process", "on_local_process"):
            replace(state_class, name, _skipped, cleanup)


def close(owner: type, name: str, cleanup: contextlib.ExitStack) -> None:
    """Make a property false until `cleanup` is closed, except inside `following_index`."""
    read = vars(owner)[name].fget
    replace(owner, name, property(lambda self: _suspensions > 0 and read(self)), cleanup)


def replace(owner: type, name: str, value: object, cleanup: contextlib.ExitStack) -> None:
    """Replace an attribute of a class until `cleanup` is closed."""
    cleanup.callback(setattr, owner, name, vars(owner)[name])
    setattr(owner, name, value)


def _skipped(state: Any, function: Callable[..., Any] | None = None, *_: Any, **__: Any) -> Any:
    """Stand for one of accelerate's decorators. Given only a process's index, those return a decorator."""
    if function is None:
        return lambda given: _skipped(state, given)
    return lambda *_, **__: None
