"""One `paceline join` under an agent."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

import psutil

from paceline.runtime.cluster import invitation
from paceline.runtime.launch import detach
from paceline.runtime.project import host_environ
from paceline.runtime.project.rules import OVER_SSH
from paceline.runtime.ssh import environment
from paceline.runtime.ssh.messages import Attach

READ_BYTES = 1 << 20
POLL_S = 0.05
LIST_S = 1.0

TERMINATE_S = 2.0
"""The time between SIGTERM and SIGKILL. It lets the join remove its temporary files."""


class JoinProcess:
    """Starts the join. Call `poll` regularly, and finally `end`.

    Args:
        first_machine: The value of `host_environ.FIRST_MACHINE`.

    Attributes:
        has_joined: Whether its program has reached paceline.
        program_folder: The working directory of the join once it has, which is the copy of the project.
        exit_code: Is set once `poll` has returned all of its output.
    """

    def __init__(self, attach: Attach, invited: invitation.Invitation, folder: Path, first_machine: str) -> None:
        self.has_joined = False
        self.program_folder: Path | None = None
        self.exit_code: int | None = None
        self._descendants: set[psutil.Process] = set()
        self._polled_s = 0.0
        self._listed_s = 0.0
        self._ready, ready_writer = os.pipe()
        self._output, output_writer = os.pipe()
        os.set_blocking(self._ready, False)
        os.set_blocking(self._output, False)
        inherited = environment.on_host(attach.variables, os.environ)
        variables = {
            host_environ.FIRST_MACHINE: first_machine,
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
        if self.has_joined and self.program_folder is None:
            with contextlib.suppress(psutil.Error):
                self.program_folder = Path(psutil.Process(self._process.pid).cwd())
        # A program that has joined ends with its join. Until then, it would outlive a killed one.
        if not self.has_joined and exit_code is None and now_s - self._listed_s > LIST_S:
            self._listed_s = now_s
            self._list_descendants()
        if exit_code is not None and not output:
            self.exit_code = exit_code
        return output

    def terminate(self) -> None:
        """Send SIGTERM, after which the machine leaves its run in order."""
        self._process.terminate()

    def end(self) -> None:
        """End the join and all that it has started."""
        if self._process.poll() is None:
            self._list_descendants()
        for stop in (self._process.terminate, self._process.kill):
            stop()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(TERMINATE_S)
        for each in self._descendants:
            with contextlib.suppress(psutil.Error):  # psutil does not mistake a new process with the same id for it.
                each.kill()
        assert self._process.stdin is not None
        self._process.stdin.close()
        os.close(self._ready)
        os.close(self._output)

    def _list_descendants(self) -> None:
        with contextlib.suppress(psutil.Error):
            self._descendants.update(psutil.Process(self._process.pid).children(recursive=True))


def _read(pipe: int) -> bytes:
    try:
        return os.read(pipe, READ_BYTES)
    except BlockingIOError:
        return b""
