"""A server or a worker that the launcher has started, with its control socket and its log."""

import contextlib
import signal
import socket
from collections.abc import Sequence
from pathlib import Path

from paceline.launching.processes import control_socket
from paceline.launching.processes.fork_client import ForkServer
from paceline.launching.processes.interpreter import command, environment
from paceline.launching.processes.spec import ProcessSpec
from paceline.monitor.live.terminal_output import Screen
from paceline.protocol.lifecycle.supervision import Order, Report
from paceline.store.events.best_effort_file import BestEffortFile
from paceline.supervisor.child import Child, Subprocess
from paceline.supervisor.output import Output
from paceline.utils.utf8 import pack


class LaunchedProcess:
    """Starts the process, which then waits for `send_spec`. Call `close` after its exit.

    Args:
        fork_servers: It is forked from the first of these that works, and otherwise starts a new interpreter.
    """

    def __init__(self, spec: ProcessSpec, fork_servers: Sequence[ForkServer]) -> None:
        self.spec = spec
        self.name = spec.name
        self.leader: LaunchedProcess | None = None
        """Set for the followers of a multi-rank worker."""
        self.crashed_follower: LaunchedProcess | None = None
        self.code: int | None = None
        self.stopped = False
        self.reported: set[Report] = set()
        self._new_reports: list[Report] = []
        self.last_line = ""
        self._log = BestEffortFile(Path(spec.folder) / "log" / f"{spec.name}.log")
        self._screen = Screen()
        self._control, theirs = socket.socketpair()  # The child exits when this closes.
        with theirs:
            self.child = _start(spec, theirs.fileno(), fork_servers)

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

    def send_spec(self, files: Sequence[int]) -> None:
        """Let the process begin, with copies of these descriptors."""
        with contextlib.suppress(OSError):  # If the child has already died, its exit is reported as usual.
            control_socket.send(self._control, pack(self.spec), files)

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
        reports = self._new_reports
        self._new_reports = []
        return reports

    def terminate(self) -> None:
        """Ask the process to exit. In a run that saves checkpoints, SIGTERM would mean preemption."""
        self.stopped = True
        if any(self.spec.to_job().saves):
            self.send(Order.EXIT)
        else:
            self.child.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process, which then does not count as crashed."""
        self.stopped = True
        self.child.send_signal(signal.SIGKILL)

    def close(self) -> None:
        """Read the exited process's status reports, and close its files."""
        self.read_reports()
        self._control.close()
        self._log.close()


def _start(spec: ProcessSpec, control: int, fork_servers: Sequence[ForkServer]) -> Child:
    output = Output()
    for server in fork_servers:
        with contextlib.suppress(OSError):
            return server.fork(control, output)
    words = command("paceline.run.session.entry_point", str(control))
    return Subprocess(words, environment(spec.threads), files=[control], output=output)
