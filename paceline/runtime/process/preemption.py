"""Survive SIGTERM or SIGHUP until the run has saved a checkpoint, and then exit with code 75.

Schedulers signal one process, a process group or every process of a job, and often more than once. Each process
therefore only reports the signal and keeps working. The coordinator ends the run once the checkpoint is committed.
"""

from __future__ import annotations

import contextlib
import multiprocessing.util
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import TracebackType

from paceline.errors import Interrupted, Suspended
from paceline.exchange.client.server_links import ServerLinks
from paceline.runtime.process.setup import is_hangup_ours, on_sigterm
from paceline.train.data.loader_signals import defers_sigterm, forward_sigterm

UNWIND_S = 20.0
"""After SIGTERM, a script has this long to notice that its worker is out of the run."""

POLL_S = 0.2


@contextlib.contextmanager
def deferring_sigterm(report: Callable[[], object], delay_s: float = 0.0) -> Iterator[None]:
    """Call `report` in a thread, `delay_s` after this process or one that `multiprocessing` forks from it receives its
    first SIGTERM. Does nothing outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    owner = os.getpid()
    first = threading.Lock()

    def handle() -> None:
        if os.getpid() != owner:  # A plain fork has inherited this handler.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        elif first.acquire(blocking=False):
            timer = threading.Timer(delay_s, report)  # The interrupted code may hold a lock that `report` needs.
            timer.daemon = True
            timer.start()

    def after_fork(_: object) -> None:
        if defers_sigterm.is_set():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if is_hangup_ours():
                signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The parent gets it too, and ends this process.
            forward_sigterm()

    multiprocessing.util.register_after_fork(handle, after_fork)
    defers_sigterm.set()
    try:
        with on_sigterm(handle):
            yield
    finally:
        defers_sigterm.clear()


def exit_if_hung(client: ServerLinks, is_over: threading.Event) -> None:
    """After SIGTERM, end this process if the worker is out of the run, but its script never returns to paceline."""
    out_since_s = time.monotonic()
    while not is_over.wait(POLL_S):
        error = client.error
        if error is not None and error.__traceback__ is not None:
            return  # It was raised in the script, which decides what follows.
        if client.is_connected and not client.protocol.timed_out:
            out_since_s = time.monotonic()
        elif time.monotonic() - out_since_s > UNWIND_S:
            error = error or Interrupted("this worker was ended by SIGTERM while it was disconnected")
            with contextlib.suppress(OSError):
                print(f"paceline: {error}", file=sys.stderr, flush=True)
            os._exit(error.exit_code)


def use_exit_codes() -> None:
    """Make an uncaught `Suspended` or `Interrupted` end the script with its exit code, which schedulers act on."""
    is_interactive = hasattr(sys, "ps1") or sys.flags.inspect
    if not is_interactive and not isinstance(sys.excepthook, _ExitCodeHook):
        sys.excepthook = _ExitCodeHook()


class _ExitCodeHook:
    def __init__(self) -> None:
        self._previous = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not isinstance(error, Suspended | Interrupted):
            self._previous(kind, error, trace)
            return
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Launchers signal the other ranks when the first one exits.
        with contextlib.suppress(OSError):
            print(f"paceline: {error}", file=sys.__stderr__, flush=True)  # torch.distributed's hook hides sys.stderr.
        raise SystemExit(error.exit_code)
