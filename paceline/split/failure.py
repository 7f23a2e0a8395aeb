"""The first failure among a worker's ranks. Later errors, such as broken collectives, only follow from it."""

import threading
from collections.abc import Callable

from paceline.errors import ModelError, PacelineError, TooFewMachines, WorkerLost
from paceline.model.out_of_memory import MemoryFailures
from paceline.protocol.findings import Verdict


class RankLost(WorkerLost):
    """A rank crashed or stopped responding, so its whole worker counts as crashed."""


class FirstFailure:
    """Keeps the first reported error, and passes it to subscribers in the reporting thread."""

    def __init__(self) -> None:
        self.error: PacelineError | None = None
        self.verdict: Verdict | None = None
        """Is set together with the error, if that is a failed check."""
        self.is_handled = False
        """Whether this rank has left its script, and is shutting down."""
        self.memory = MemoryFailures()
        self._subscribers: list[Callable[[PacelineError], object]] = []
        self._changed = threading.Condition()

    def subscribe(self, callback: Callable[[PacelineError], object]) -> None:
        """Call `callback` with the error, immediately if there already is one. It must not block."""
        with self._changed:
            self._subscribers.append(callback)
            if self.error is not None:
                callback(self.error)

    def report(self, error: PacelineError, verdict: Verdict | None = None) -> None:
        """Record `error`, unless another one came first."""
        with self._changed:
            if self.error is None:
                self.verdict = verdict
                self.error = error
                self._changed.notify_all()
                for callback in self._subscribers:
                    callback(error)

    def lack_of_memory(self, error: ModelError) -> PacelineError:
        """Return the error to raise for a model that does not fit. A run that may grow waits for a machine instead."""
        if not self.memory.may_grow:
            return error
        too_few = TooFewMachines(error.what, error.fix)
        self.report(too_few)  # The run restarts, even if the script catches the error.
        return too_few

    def wait(self, timeout_s: float) -> PacelineError | None:
        """Return the error, or None if there is none after `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: self.error, timeout_s)
