"""One `paceline join` under an agent."""

import contextlib
import os
import subprocess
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

READ_BYTES = 1 << 20
POLL_S = 0.05

MIN_ANSWER_S = 60.0
"""A question to the first machine waits for a new session for `reconnect_s`, but at least so long."""

TERMINATE_S = 2.0
"""The time between SIGTERM and SIGKILL. It lets the join remove its temporary files."""


class JoinProcess:
    """Starts the join. Call `poll` regularly, and finally `end`.

    Args:
        agent: The path of the agent's socket.

    Attributes:
        has_joined: Whether its program has reached paceline.
        copy: The copy of the project, once the join has fetched it and works there.
        exit_code: Is set once `poll` has returned all of its output.
    """

    def __init__(self, attach: Attach, invited: invitation.Invitation, folder: Path, agent: Path) -> None:
        self.has_joined = False
        self.copy: Path | None = None
        self.exit_code: int | None = None
        self._agent = agent
        self._folder = folder.resolve()
        self._polled_s = 0.0
        self._ready, ready_writer = os.pipe()
        self._output, output_writer = os.pipe()
        os.set_blocking(self._ready, False)
        os.set_blocking(self._output, False)
        inherited = environment.on_host(attach.variables, os.environ)
        answer_s = min(max(attach.reconnect_s, MIN_ANSWER_S), 1e6)
        variables = {
            host_environ.FIRST_MACHINE: f"{answer_s} {leftovers.questions_path(agent)}",
            invitation.VARIABLE: str(invited),
            detach.READY: str(ready_writer),
            OVER_SSH: str(attach.host_number),
            # The command may be a shell script that calls `python`.
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), inherited.get("PATH", os.defpath)]),
            "PWD": str(folder),
            "PYTHONUNBUFFERED": "1",
        }
        flags = ["--fetch", "--yes"] if attach.fetches else []
        folder.mkdir(parents=True, exist_ok=True)
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "paceline.cli", "join", *flags, "--", *attach.command],
            cwd=folder,
            env=inherited | variables,
            stdin=subprocess.PIPE,  # The join ends when this closes, so it cannot outlive a killed agent.
            stdout=output_writer,
            stderr=output_writer,
            pass_fds=[ready_writer],
            start_new_session=True,
        )
        os.close(ready_writer)
        os.close(output_writer)

    def poll(self) -> bytes:
        """Update the attributes, and return new output."""
        now_s = time.monotonic()
        if self.exit_code is not None or now_s - self._polled_s < POLL_S:
            return b""
        self._polled_s = now_s
        exit_code = self._process.poll()
        output = _read(self._output)
        self.has_joined = self.has_joined or bool(_read(self._ready))
        if self.copy is None and exit_code is None:
            with contextlib.suppress(psutil.Error):
                working_folder = Path(psutil.Process(self._process.pid).cwd())
                self.copy = working_folder if working_folder.parent == self._folder else None
        if exit_code is not None and not output:
            self.exit_code = exit_code
        return output

    def terminate(self) -> None:
        """Send SIGTERM, after which the machine leaves its run in order."""
        self._process.terminate()

    def end(self) -> None:
        """End the join and all that it has started. What a finished program has left in the background stays."""
        if self._process.poll() != 0:
            started = leftovers.processes_of(self._agent)  # The join's end would hide those that only it leads to.
            for stop in (self._process.terminate, self._process.kill):
                stop()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(TERMINATE_S)
            leftovers.kill(started | leftovers.processes_of(self._agent))
        assert self._process.stdin is not None
        self._process.stdin.close()
        os.close(self._ready)
        os.close(self._output)


def _read(pipe: int) -> bytes:
    try:
        return os.read(pipe, READ_BYTES)
    except BlockingIOError:
        return b""
