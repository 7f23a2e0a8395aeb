"""End a process that keeps running after another rank of its worker has failed."""

import contextlib
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable

from paceline.errors import PacelineError, exit_message
from paceline.split.failure import FirstFailure
from paceline.split.mesh import RankMesh

UNWIND_S = 3.0
"""After a failure, a rank has this long to leave its script. Computation and NCCL calls cannot be interrupted."""

SHUTDOWN_S = 30.0
"""A rank that has left its script gets this much longer, to upload its logs or to wait for its servers."""


class GroupLifetime(ABC):
    """This process's membership in a worker of several ranks, which lasts until `close`.

    Attributes:
        cleanup: Runs on closing, and before a forced exit.
        before_exit: Receives the error before a forced exit. It may replace the process instead.
    """

    mesh: RankMesh

    def __init__(self, failure: FirstFailure) -> None:
        self.failure = failure
        self.cleanup = contextlib.ExitStack()
        self.before_exit: Callable[[PacelineError], object] = lambda _: None
        self._is_closed = threading.Event()
        failure.subscribe(self._on_failure)

    def close(self) -> None:
        """Close the links to the other ranks."""
        if not self._is_closed.is_set():
            self._is_closed.set()
            self._close_links()
            self.cleanup.close()

    @abstractmethod
    def _close_links(self) -> None:
        """Leave without failing the other ranks."""

    @property
    def _has_unsaved_weights(self) -> bool:
        """Whether this rank will write its weights once it leaves the script, which is worth a longer wait."""
        return False

    def _on_failure(self, error: PacelineError) -> None:
        threading.Thread(target=self._exit_unless_closed, args=(error,), name="paceline-exit", daemon=True).start()

    def _exit_unless_closed(self, error: PacelineError) -> None:
        if self._is_closed.wait(UNWIND_S):
            return
        if (self.failure.is_handled or self._has_unsaved_weights) and self._is_closed.wait(SHUTDOWN_S):
            return
        try:
            self.before_exit(error)
            print(exit_message(error), file=sys.stderr, flush=True)
            self.cleanup.close()
        finally:
            os._exit(error.exit_code)
