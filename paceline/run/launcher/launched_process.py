"""Start and stop child processes, and collect their output and exit status."""

import contextlib
import math
import os
import selectors
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from paceline.launching.processes import control_socket
from paceline.launching.processes.fork_client import ForkServer
from paceline.launching.processes.interpreter import command, environment
from paceline.launching.processes.spec import ProcessSpec
from paceline.monitor.live.terminal_output import Screen
from paceline.protocol.lifecycle.supervision import Order, Report
from paceline.store.events.best_effort_file import BestEffortFile
from paceline.utils.log import PREFIX
from paceline.utils.utf8 import pack

READ_S = 0.05
"""A poll turns from a process that keeps printing after this long, so that signals and exits are not delayed."""


class Child(Protocol):
    """The interface shared by `subprocess.Popen` and `ForkedProcess`."""

    pid: int

    def poll(self) -> int | None:
        """Return the exit code, a negative signal number, or None while running."""

    def send_signal(self, number: int, /) -> None:
        """Send a signal, unless the process has exited."""


class Process:
    """One child of the launcher."""

    def __init__(self, spec: ProcessSpec, child: Child, control: socket.socket, output: int, log: Path) -> None:
        self.spec = spec
        self.name = spec.name
        self.leader: Process | None = None
        """Set for the followers of a multi-rank worker."""
        self.crashed_follower: Process | None = None
        self.child = child
        self.output = output
        self.code: int | None = None
        self.stopped = False
        self.reported: set[Report] = set()
        self._new_reports: list[Report] = []
        self.last_line = ""
        self._control = control  # The child exits when this closes.
        self._log = BestEffortFile(log)
        self._screen = Screen()

    @property
    def killed_by(self) -> str:
        """The name of the signal that killed the process, unless the launcher sent it."""
        return signal.Signals(-self.code).name if self.code is not None and self.code < 0 and not self.stopped else ""

    @property
    def exit_reason(self) -> str:
        if self.crashed_follower is not None:
            kind = "machine" if self.spec.to_job().is_pooled else "its rank"
            return f"{kind} {self.crashed_follower.spec.rank}: {self.crashed_follower.exit_reason}"
        if Report.RANK_LOST in self.reported:
            return "one of its ranks stopped responding"
        return f"killed by {self.killed_by}" if self.killed_by else f"ended with code {self.code}"

    @property
    def died(self) -> bool:
        """Whether the process crashed: it did not finish, report an error or get stopped by the launcher."""
        return not self.stopped and Report.FINISHED not in self.reported and Report.RAISED not in self.reported

    def lines(self, data: bytes) -> list[str]:
        """Log output and return the lines that it finishes. Empty `data` marks the end."""
        self._log.append(data)
        self._log.flush()
        lines = self._screen.feed(data) if data else self._screen.end()
        self.last_line = next((line for line in reversed(lines) if line.strip()), self.last_line)
        return lines

    @property
    def unfinished(self) -> list[str]:
        """Lines that may still change, such as progress bars and prompts."""
        return self._screen.unfinished

    def send(self, order: Order) -> None:
        with contextlib.suppress(OSError):  # A stopped process reads nothing, and its socket fills up.
            self._control.send(order, socket.MSG_DONTWAIT)

    def read_reports(self) -> None:
        """Add the reports that have arrived to `reported`."""
        with contextlib.suppress(OSError):
            self._new_reports += [Report(bytes([each])) for each in self._control.recv(4096, socket.MSG_DONTWAIT)]
        self.reported.update(self._new_reports)

    def take_reports(self) -> list[Report]:
        """Return the reports since the last call, in order."""
        self.read_reports()
        reports, self._new_reports = self._new_reports, []
        return reports

    def terminate(self) -> None:
        """Ask the process to exit. In a run that saves checkpoints, SIGTERM would mean preemption."""
        self.stopped = True
        if any(self.spec.to_job().saves):
            self.send(Order.EXIT)
        else:
            self.child.send_signal(signal.SIGTERM)

    def close(self) -> None:
        """Read the exited process's status reports, and close its files."""
        self.read_reports()
        self._control.close()
        os.close(self.output)
        self._log.close()


class Supervisor:
    """The child processes of one run. None outlives the launcher.

    A leader stands for its whole worker: followers appear only in `alive`, and their output goes only to their logs.
    """

    def __init__(self, print_lines: Callable[[str, Sequence[str]], None]) -> None:
        self.alive: list[Process] = []
        self.ended: list[Process] = []
        self._print_lines = print_lines
        self._selector = selectors.DefaultSelector()

    def start(self, spec: ProcessSpec, servers: Sequence[ForkServer] = (), files: Sequence[int] = ()) -> Process:
        """Fork a process from the first working fork server, or else spawn it, and send it `spec` and `files`."""
        control, theirs = socket.socketpair()
        output, writer = os.pipe()
        try:
            child = _start(spec, theirs.fileno(), writer, servers)
        finally:
            theirs.close()
            os.close(writer)
        process = Process(spec, child, control, output, Path(spec.folder) / "log" / f"{spec.name}.log")
        self.alive.append(process)
        os.set_blocking(output, False)
        self._selector.register(output, selectors.EVENT_READ, process)
        with contextlib.suppress(OSError):  # If the child has already died, poll() reports it.
            control_socket.send(control, pack(spec), files)
        return process

    def poll(self, timeout_s: float) -> list[Process]:
        """Forward output for up to `timeout_s`, and return the processes that exited."""
        for key, _ in self._selector.select(timeout_s if self._selector.get_map() else 0.01):
            self._read(key.data, READ_S)
        ended = []
        for process in list(self.alive):
            if (code := process.child.poll()) is None:
                process.read_reports()
                continue
            process.code = code
            self.alive.remove(process)
            self._read(process)
            self._forget(process)
            process.close()
            if process.died:
                self._kill_other_ranks(process)
            if process.leader is None:
                self.ended.append(process)
                ended.append(process)
        return ended

    def _kill_other_ranks(self, crashed: Process) -> None:
        if (leader := crashed.leader) is None:
            self.kill([other for other in self.alive if other.leader is crashed and other.child.poll() is None])
        elif leader.died and (leader.code is None or Report.RANK_LOST in leader.reported):
            leader.crashed_follower = leader.crashed_follower or crashed
            leader.child.send_signal(signal.SIGKILL)

    def kill(self, processes: Sequence[Process]) -> None:
        for process in processes:
            process.stopped = True
            process.child.send_signal(signal.SIGKILL)

    def stop(self, grace_s: float = 3.0) -> None:
        """Terminate all running processes, and kill them after `grace_s`."""
        for process in self.alive:
            process.terminate()
        deadline_s = time.monotonic() + grace_s
        while self.alive and time.monotonic() < deadline_s:
            self.poll(0.05)
        self.kill(self.alive)
        while self.alive:
            self.poll(0.05)

    def _read(self, process: Process, limit_s: float = math.inf) -> None:
        until_s = time.monotonic() + limit_s
        for _ in range(64):
            try:
                data = os.read(process.output, 65536)
            except BlockingIOError:
                return
            shown = [line for line in process.lines(data) if process.leader is None or line.startswith(PREFIX)]
            self._print_lines(process.name, shown)
            if not data:
                self._forget(process)
            if not data or time.monotonic() > until_s:
                return

    def _forget(self, process: Process) -> None:
        with contextlib.suppress(KeyError):
            self._selector.unregister(process.output)


def _start(spec: ProcessSpec, control: int, output: int, servers: Sequence[ForkServer]) -> Child:
    for server in servers:
        with contextlib.suppress(OSError):
            return server.fork(control, output)
    return subprocess.Popen(
        command("paceline.run.session.entry_point", str(control)),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        env=environment(spec.threads),
        pass_fds=[control],
        start_new_session=True,
    )
