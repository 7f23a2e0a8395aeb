"""Defer Ctrl-C in a worker, so that KeyboardInterrupt is raised in the user's code and never inside paceline."""

from __future__ import annotations

import contextlib
import logging
import signal
import threading
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any, TypeVar

logger = logging.getLogger(__name__)

SAVING = "saving a checkpoint before stopping; press Ctrl-C again to skip it"

PACKAGE = __name__.partition(".")[0]

Function = TypeVar("Function", bound=Callable[..., Any])

_runs_script: set[CodeType] = set()


def runs_script(function: Function) -> Function:
    """Mark a paceline function that calls the user's code and may therefore be interrupted."""
    _runs_script.add(function.__code__)
    return function


class Interrupts:
    """A worker's interrupt state. `was_received` stays set; `is_pending` is cleared once the script is interrupted.

    `on_first` is called at the first interrupt, and `on_suspend` to checkpoint and end the run. `request_checkpoint`
    asks for a checkpoint, and calls its argument once the run has answered.
    """

    def __init__(self) -> None:
        self.was_received = self.is_pending = False
        self.only_at_safe_points = False
        """Set in a split worker, whose ranks must all be interrupted at the same place."""
        self.is_follower = False
        """Whether interrupts come from the leader of a split worker, instead of from signals."""
        self.on_first: Callable[[], object] = lambda: None
        self.on_suspend: Callable[[], object] = lambda: None
        self.request_checkpoint: Callable[[Callable[[], object]], object] = lambda done: done()
        self.saves_first: Callable[[], bool] = lambda: False
        """Whether the first Ctrl-C waits for a checkpoint. A launcher does that itself, before it interrupts."""
        self.is_machine_offline: Callable[[], bool] = lambda: False
        """Whether a machine has lost server 0, which its worker's connection does not show."""
        self._is_saving = False

    @property
    def was_requested(self) -> bool:
        """Whether Ctrl-C was pressed, even if it still waits for a checkpoint."""
        return self.was_received or self._is_saving

    @contextlib.contextmanager
    def handling(self) -> Iterator[None]:
        """Handle SIGINT within this block, if it runs in the main thread."""
        if self.is_follower or threading.current_thread() is not threading.main_thread():
            yield
            return
        before = signal.signal(signal.SIGINT, self._on_signal)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, before)

    def interrupt_main_thread(self) -> None:
        """Signal the main thread. Repeat the call while `is_pending`, because paceline's own code defers it."""
        if not self.was_received:
            self.was_received = True
            self.on_first()  # The coordinator must know before the main thread abandons a request.
            self.is_pending = True
        handler = signal.getsignal(signal.SIGINT)
        if callable(handler) and handler != self._on_signal:
            self.is_pending = False  # the script has a handler of its own
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    def raise_pending(self) -> None:
        """Raise a deferred KeyboardInterrupt. Call this only at a safe point."""
        if self.is_pending:
            self.is_pending = False
            raise KeyboardInterrupt

    def _on_signal(self, _number: int, frame: FrameType | None) -> None:
        if not self.was_requested and self.saves_first() and not self.is_machine_offline():
            self._is_saving = True  # The interrupted code may hold a lock that the request needs.
            threading.Thread(target=self._save, name="paceline-interrupt", daemon=True).start()
            return
        self._receive()
        if not self.only_at_safe_points and _is_in_script(frame):
            self.raise_pending()

    def _save(self) -> None:
        logger.info(SAVING)
        self.request_checkpoint(self._receive)

    def _receive(self) -> None:
        if not self.was_received:
            self.was_received = self.is_pending = True


def _is_in_script(frame: FrameType | None) -> bool:
    """Return whether `frame` runs the user's code, or a library that it called."""
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] == PACKAGE:
            return frame.f_code in _runs_script
        frame = frame.f_back
    return True  # a script that has called `paceline.join()` itself
