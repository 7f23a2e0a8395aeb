"""Notice when a divided pass runs other code than the one that was verified."""

from __future__ import annotations

from collections.abc import Callable

from paceline.parallel.model_state import ModelState
from paceline.parallel.pass_observer import PassObserver
from paceline.parallel.sharing.micro_batches import Workload

MAX_PATHS = 8


class PathChanged(Exception):
    """All ranks raise it when a pass has not run the verified code. They have then discarded that pass."""


class PathGuard:
    """Verifies a division again whenever a machine's pass calls other functions than the earlier ones did.

    A model may start to mix examples or add a loss after a warm-up, or only now and then.

    Args:
        verify: Returns whether the division holds for the current batch. All ranks call it together.
    """

    def __init__(self, verify: Callable[[Workload], bool]) -> None:
        self._verify = verify
        self._paths: set[frozenset[tuple[object, int]]] = set()
        self._functions: set[object] = set()

    def is_new(self, observer: PassObserver) -> bool:
        """Record this rank's path. After `MAX_PATHS`, as loops over a length make, only new functions count."""
        path = frozenset(observer.calls.items())
        is_first, has_new_function = not self._paths, not self._functions.issuperset(observer.calls)
        is_new = has_new_function or (path not in self._paths and len(self._paths) < MAX_PATHS)
        if is_new:
            self._paths.add(path)
            self._functions.update(observer.calls)
        return is_new and not is_first

    def check(self, work: Workload, before: ModelState) -> None:
        """Repeat the trial from the model's state `before` the pass. Raises PathChanged, with that state restored."""
        with before.replayed():
            holds = self._verify(work)
        if not holds:
            before.restore()
            raise PathChanged
