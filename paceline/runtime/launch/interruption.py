"""End a launcher's processes in order after Ctrl-C: first a checkpoint, then the scripts and the final weights."""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from types import FrameType

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import last, replay
from paceline.comm import transport
from paceline.runtime.process import control_socket
from paceline.runtime.process.supervisor import Supervisor

IDLE_S = 20.0
"""After Ctrl-C, workers are killed once all have been idle for this long."""

BLOCKED_S = 3.0
"""If a signal has been deferred for this long, the launcher is blocked, and the next signal interrupts it anywhere."""


class DeferredSignals:
    """Within this context, what the handlers of SIGINT and SIGTERM raise waits for `raise_pending`.

    The launcher works on after a signal, so it must not be interrupted halfway through a line of output or the exit of
    a process. Outside the main thread, nothing is deferred.
    """

    def __init__(self) -> None:
        self._handlers: dict[int, Callable[[int, FrameType | None], object]] = {}
        self._pending: deque[tuple[float, BaseException]] = deque()

    def __enter__(self) -> DeferredSignals:
        if threading.current_thread() is threading.main_thread():
            for number in signal.SIGINT, signal.SIGTERM:
                if callable(handler := signal.getsignal(number)):
                    self._handlers[number] = handler
                    signal.signal(number, self._on_signal)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        if kind is None:
            self.raise_pending()

    @property
    def is_pending(self) -> bool:
        return bool(self._pending)

    def raise_pending(self) -> None:
        """Raise the exception of the oldest deferred signal, if there is one."""
        if self._pending:
            raise self._pending.popleft()[1]

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        try:
            self._handlers[number](number, frame)
        except BaseException as error:
            if self._pending and time.monotonic() - self._pending[0][0] >= BLOCKED_S:
                self._pending.clear()
                raise
            self._pending.append((time.monotonic(), error))


class Interruption:
    """`poll` lets the launcher handle output and exits for a moment."""

    def __init__(self, processes: Supervisor, folder: Path, poll: Callable[[], None]) -> None:
        self._processes, self._folder, self._poll = processes, folder, poll

    def save_checkpoint(self) -> None:
        """Wait until the run has saved a checkpoint or given up on it, or until another Ctrl-C."""
        alive = {process.name: process for process in self._processes.alive}
        if (asked := alive.get("server-0") or alive.get("worker-0")) is None:
            return
        asked.send(control_socket.CHECKPOINT)
        with contextlib.suppress(KeyboardInterrupt):
            while asked.code is None and control_socket.ANSWERED not in asked.reported:
                self._poll()

    def interrupt_scripts(self, is_open: bool) -> None:
        """Raise KeyboardInterrupt in each launched worker's script, and wait until they have ended. Once all are idle,
        kill those that hang in their script. Joined workers are told to stop."""
        alive = self._processes.alive
        workers = [process for process in alive if process.leader is None and process.spec.role == "worker"]
        probes = {process: transport.LivenessProbe(process.child.pid, transport.host()) for process in workers}
        for process in (*workers, *(process for process in alive if process.name == "server-0" and is_open)):
            process.send(control_socket.INTERRUPT)
        seen_s = time.monotonic()
        while running := [process for process in workers if process.code is None]:
            if time.monotonic() - seen_s > IDLE_S:
                self._processes.kill(
                    [process for process in running if not self._has_finished(process.name)] or running
                )
                seen_s = time.monotonic()
            self._poll()
            seen_s = max(probe.seen_s(seen_s) for probe in probes.values())

    def limit(self, seconds: float) -> None:
        """From now on, end all processes if a script is still running after `seconds`."""
        poll, deadline_s = self._poll, time.monotonic() + seconds

        def poll_until_deadline() -> None:
            nonlocal deadline_s
            poll()
            if time.monotonic() > deadline_s:
                deadline_s = time.monotonic() + seconds
                if self._is_any_script_running():
                    self._processes.stop()

        self._poll = poll_until_deadline

    def wait_for_exit(self, may_take_long: Callable[[], bool]) -> None:
        """Wait for the remaining processes, for as long as `may_take_long` holds."""
        while self._processes.alive and may_take_long():
            self._poll()

    def _is_any_script_running(self) -> bool:
        training: set[int] = set()
        for event in replay(self._folder / "events" / "server-0.jsonl", ev.Join, ev.Leave):
            if isinstance(event, ev.Join):
                training.add(event.worker)
            elif isinstance(event, ev.Leave):
                training.discard(event.worker)
        return bool(training)

    def _has_finished(self, name: str) -> bool:
        now = last(self._folder / "events" / f"{name}.jsonl", ev.Now)
        return now is not None and now.doing == "finished"
