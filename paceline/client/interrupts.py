"""Defer Ctrl-C in a worker, so that KeyboardInterrupt is raised in the user's code and never inside paceline."""

from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from paceline.utils import signals

PACKAGE = __name__.partition(".")[0]


_runs_script: set[CodeType] = set()


def runs_script[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a paceline function that calls the user's code and may therefore be interrupted."""
    _runs_script.add(function.__code__)
    return function


class Interrupts:
    """A worker's interrupt state. `was_received` stays set; `is_pending` is cleared once the script is interrupted.

    The callbacks carry out a launcher's orders. `on_first` is called at the first interrupt, and `on_suspend` to
    checkpoint and end the run. `request_checkpoint` calls its argument once the run has answered.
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

    def receive(self) -> None:
        """Interrupt the script at its next safe point, unless that has been done before."""
        if not self.was_received:
            self.was_received = self.is_pending = True

    def interrupt_main_thread(self) -> None:
        """Signal the main thread. Repeat the call while `is_pending`, because paceline's own code defers it."""
        if not self.was_received:
            self.was_received = True
            self.on_first()  # The coordinator must know before the main thread abandons a request.
            self.is_pending = True
        if signals.has_foreign_handler(signals.SIGINT):
            self.is_pending = False  # The script's own handler decides.
        signals.interrupt_main_thread()

    def raise_pending(self) -> None:
        """Raise a deferred KeyboardInterrupt. Call this only at a safe point."""
        if self.is_pending:
            self.is_pending = False
            raise KeyboardInterrupt

    def may_raise_in(self, frame: FrameType | None) -> bool:
        """Return whether a signal handler may raise KeyboardInterrupt in this frame."""
        return not self.only_at_safe_points and _is_in_script(frame)


def _is_in_script(frame: FrameType | None) -> bool:
    """Return whether `frame` runs the user's code, or a library that it called."""
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] == PACKAGE:
            return frame.f_code in _runs_script
        frame = frame.f_back
    return True  # a script that has called `paceline.join()` itself
