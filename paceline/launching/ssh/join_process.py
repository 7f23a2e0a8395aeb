"""One `paceline join` under an agent."""

import contextlib
import os
import sys
import time
from pathlib import Path

import psutil

from paceline.launching import detach
from paceline.launching.cluster import invitation
from paceline.launching.project import host_environ
from paceline.launching.project.rules import OVER_SSH
from paceline.launching.ssh import environment, leftovers
from paceline.launching.ssh.messages import Attach
from paceline.supervisor.child import PIPE, Subprocess
from paceline.supervisor.output import Output

POLL_S = 0.05

MIN_ANSWER_S = 60.0
"""A question to the first machine waits for a new session for `reconnect_s`, but at least so long."""

TERMINATE_S = 2.0
"""The time between SIGTERM and SIGKILL. It lets the join remove its temporary files."""


class JoinProcess(Subprocess):
    """Starts the join. Call `follow` regularly, and finally `end`.

    Args:
        agent: The path of the agent's socket.

    Attributes:
        has_joined: Whether its program has reached paceline.
        copy: The copy of the project, once the join has fetched it and works there.
        exit_code: Is set once `follow` has returned all of its output.
    """

    def __init__(self, attach: Attach, invited: invitation.Invitation, folder: Path, agent: Path) -> None:
        self.has_joined = False
        self.copy: Path | None = None
        self.exit_code: int | None = None
        self._agent = agent
        self._folder = folder.resolve()
        self._polled_s = 0.0
        self._ready = Output()
        self._output = Output()
        inherited = environment.on_host(attach.variables, os.environ)
        answer_s = min(max(attach.reconnect_s, MIN_ANSWER_S), 1e6)
        variables = {
            host_environ.FIRST_MACHINE: f"{answer_s} {leftovers.questions_path(agent)}",
            invitation.VARIABLE: str(invited),
            detach.READY: str(self._ready.writer),
            OVER_SSH: str(attach.host_number),
            # The command may be a shell script that calls `python`.
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), inherited.get("PATH", os.defpath)]),
            "PWD": str(folder),
            "PYTHONUNBUFFERED": "1",
        }
        flags = ["--fetch", "--yes"] if attach.fetches else []
        flags += [f"--devices={attach.devices}"] if attach.devices > 1 else []
        folder.mkdir(parents=True, exist_ok=True)
        super().__init__(
            [sys.executable, "-P", "-m", "paceline.cli", "join", *flags, "--", *attach.command],
            inherited | variables,
            files=[self._ready.writer],
            output=self._output,
            stdin=PIPE,  # The join ends when this closes, so it cannot outlive a killed agent.
            cwd=folder,
        )
        os.close(self._ready.writer)

    def follow(self) -> bytes:
        """Update the attributes, and return new output."""
        now_s = time.monotonic()
        if self.exit_code is not None or now_s - self._polled_s < POLL_S:
            return b""
        self._polled_s = now_s
        exit_code = self.poll()
        output = self._output.take()
        self.has_joined = self.has_joined or bool(self._ready.take())
        if self.copy is None and exit_code is None:
            with contextlib.suppress(psutil.Error):
                working_folder = Path(psutil.Process(self.pid).cwd())
                self.copy = working_folder if working_folder.parent == self._folder else None
        if exit_code is not None and not output:
            self.exit_code = exit_code
        return output

    def end(self) -> None:
        """End the join and all that it has started. What a finished program has left in the background stays."""
        if self.poll() != 0:
            started = leftovers.processes_of(self._agent)  # The join's end would hide those that only it leads to.
            self.stop(TERMINATE_S)
            leftovers.kill(started | leftovers.processes_of(self._agent))
        self.close_input()
        self._ready.close()
        self._output.close()
