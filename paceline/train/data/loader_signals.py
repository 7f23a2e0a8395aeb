"""Keep DataLoader processes alive during preemption, because a worker needs one more batch to save a checkpoint."""

import contextlib
import multiprocessing
import multiprocessing.forkserver
import multiprocessing.util
import os
import signal
import threading
from collections.abc import Iterator
from multiprocessing import resource_tracker
from multiprocessing.context import BaseContext, SpawnContext, SpawnProcess
from typing import Any

from paceline.utils import signals

FORK_SERVER_MODULE = "paceline.train.data.fork_server_signals"

defers_sigterm = threading.Event()
"""Set while this process answers SIGTERM with a checkpoint, and in the fork server of such a process."""


@contextlib.contextmanager
def protecting_helpers() -> Iterator[None]:
    """Let the processes that `multiprocessing` forks during the block pass SIGTERM on to this one."""
    if not signals.is_main_thread():
        yield
        return
    defers_sigterm.set()
    try:
        with _protecting_fork_server():
            yield
    finally:
        defers_sigterm.clear()


@contextlib.contextmanager
def _protecting_fork_server() -> Iterator[None]:
    """Add to the modules that the fork server imports, if it starts during the block."""
    server: Any = multiprocessing.forkserver._forkserver
    if hasattr(signal, "sigwaitinfo"):
        server.set_forkserver_preload([*server._preload_modules, FORK_SERVER_MODULE])
    try:
        yield
    finally:
        server.set_forkserver_preload([name for name in server._preload_modules if name != FORK_SERVER_MODULE])


def _after_fork(is_wanted: threading.Event) -> None:
    if is_wanted.is_set():
        signals.leave_to_parent()
        forward_sigterm()
        _end_daemon_with_parent()


def _end_daemon_with_parent() -> None:
    """End a fork server's daemon if its parent is killed, or exits without cleaning up.

    A DataLoader's process watches only the process that forked it, while that server waits for it to end.
    """
    parent: Any = multiprocessing.parent_process()

    def watch() -> None:
        parent.join()
        os._exit(0)

    if multiprocessing.current_process().daemon and os.getppid() != parent.pid:
        threading.Thread(target=watch, name="paceline-parent", daemon=True).start()


multiprocessing.util.register_after_fork(defers_sigterm, _after_fork)


def protected(context: BaseContext | None) -> BaseContext | None:
    """Return a replacement for a loader's `multiprocessing_context`. Forked processes need none: a hook covers them."""
    method = context.get_start_method() if context else multiprocessing.get_start_method(allow_none=True)
    return (
        _SpawnContext() if defers_sigterm.is_set() and method == "spawn" and hasattr(signal, "sigwaitinfo") else context
    )


class _SpawnProcess(SpawnProcess):
    def start(self) -> None:
        """Start with SIGTERM and SIGHUP blocked, which covers the slow imports and any threads that they create."""
        resource_tracker.ensure_running()  # Its first start unblocks the signal.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGHUP])
        try:
            super().start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def run(self) -> None:
        forward_sigterm()
        super().run()


class _SpawnContext(SpawnContext):
    Process = _SpawnProcess


def forward_sigterm() -> None:
    """Pass this process's SIGTERMs on to its parent. A SIGTERM from the parent still ends it.

    The signal is blocked instead of handled, because DataLoader replaces handlers. macOS does not report the sender.
    """
    if hasattr(signal, "sigwaitinfo"):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        parent: Any = multiprocessing.parent_process()
        forked_by = os.getppid()  # This may be a fork server, which outlives the parent.

        def forward() -> None:
            with contextlib.suppress(ProcessLookupError):
                while signal.sigwaitinfo([signal.SIGTERM]).si_pid not in (parent.pid, os.getpid()):
                    if os.getppid() != forked_by or not parent.is_alive():
                        break
                    os.kill(parent.pid, signal.SIGTERM)
            _terminate()

        threading.Thread(target=forward, name="paceline-sigterm", daemon=True).start()


def _terminate() -> None:
    from torch.utils.data import get_worker_info

    if get_worker_info() is not None:
        os._exit(0)  # DataLoader reports any other exit as a crash.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    signal.raise_signal(signal.SIGTERM)
