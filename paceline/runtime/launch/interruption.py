"""End a launcher's processes in order after Ctrl-C: first a checkpoint, then the scripts and the final weights."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.reader import last, replay
from paceline.comm import transport
from paceline.runtime.process import control_socket
from paceline.runtime.process.supervisor import Supervisor

IDLE_S = 20.0
"""After Ctrl-C, workers are killed once all have been idle for this long."""


class Interruption:
    """`poll` lets the launcher handle output and exits for a moment."""

    def __init__(self, processes: Supervisor, folder: Path, poll: Callable[[], None]) -> None:
        self._processes, self._folder, self._poll = processes, folder, poll

    def save_checkpoint(self, announce: Callable[[], None]) -> None:
        """Wait until the run has saved a checkpoint or given up on it, or until another Ctrl-C, which may follow
        `announce` at once."""
        alive = {process.name: process for process in self._processes.alive}
        if (asked := alive.get("server-0") or alive.get("worker-0")) is None:
            return
        asked.send(control_socket.CHECKPOINT)
        with contextlib.suppress(KeyboardInterrupt):
            announce()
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
