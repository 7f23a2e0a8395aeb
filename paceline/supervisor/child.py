"""One child process: start it, signal it, wait for it and end it."""

import contextlib
import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

from paceline.supervisor.output import Output

__all__ = ["DEVNULL", "PIPE", "Child", "Subprocess", "run_tool"]

POLL_S = 0.01

KILL_S = 10.0
"""How long a killed process may take to exit, and to free its GPUs."""


class Child(ABC):
    """A process that this one has started. A subclass says how to poll it and how to signal it.

    Attributes:
        output: The pipe for what it prints, if this process reads that.
    """

    pid: int
    output: Output | None = None

    @abstractmethod
    def poll(self) -> int | None:
        """Return the exit code, the negative number of the signal that has ended the process, or None while it runs."""

    @abstractmethod
    def send_signal(self, number: int) -> None:
        """Send a signal. That is no error if the process has exited."""

    def wait(self, timeout_s: float) -> int | None:
        """Return the result of `poll` as soon as the process has exited, or None after `timeout_s`."""
        deadline_s = time.monotonic() + timeout_s
        while (code := self.poll()) is None and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        return code

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM, give the process `grace_s` to exit, and then kill what is left."""
        self.send_signal(signal.SIGTERM)
        self.wait(grace_s)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit."""
        self.send_signal(signal.SIGKILL)
        self.wait(KILL_S)


class Subprocess(Child):
    """Starts a command. By default, it gets no input, and shares this process's standard output and error.

    Args:
        environment: All of its variables.
        files: Further descriptors that it inherits.
        output: The pipe for those of `stdout` and `stderr` that are not given.
        stdin: A descriptor. With `PIPE`, its input stays open until `close_input`, or until this process dies.
        stdout, stderr: Descriptors.
        has_own_session: Keeps it away from the terminal, so that Ctrl-C and a hang-up reach only this process.
        signals_group: Whether signals go to its process group, including what is left there after its own exit.

    Raises:
        OSError: The command cannot be started.
    """

    def __init__(
        self,
        words: Sequence[str | Path],
        environment: Mapping[Any, Any],
        *,
        files: Sequence[int] = (),
        output: Output | None = None,
        stdin: int = DEVNULL,
        stdout: int | None = None,
        stderr: int | None = None,
        cwd: Path | None = None,
        has_own_session: bool = True,
        signals_group: bool = False,
    ) -> None:
        self.output = output
        self._signals_group = signals_group
        writer = None if output is None else output.writer
        try:
            self._process = subprocess.Popen(
                words,
                env=environment,
                pass_fds=files,
                stdin=stdin,
                stdout=writer if stdout is None else stdout,
                stderr=writer if stderr is None else stderr,
                cwd=cwd,
                start_new_session=has_own_session,
            )
        finally:
            if writer is not None:
                os.close(writer)
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.poll()

    def send_signal(self, number: int) -> None:
        if self._signals_group:
            with contextlib.suppress(OSError):
                os.killpg(self.pid, number)
        else:
            self._process.send_signal(number)

    def wait_forever(self) -> int:
        """Return the exit code, for a thread that has nothing else to do. Something else must end the process."""
        return self._process.wait()

    def close_input(self, last: bytes = b"") -> None:
        """Write a few `last` bytes to the `PIPE`, and close it. That is no error if the process has exited."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError), self._process.stdin as pipe:
            pipe.write(last)


def run_tool(
    words: Sequence[str], timeout_s: float, environment: Mapping[Any, Any] | None = None, given: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run a short command, such as git, with the input `given`. Return its exit code and its output.

    Raises:
        OSError: The command cannot be started.
        subprocess.TimeoutExpired: It has not ended within `timeout_s`, and was killed.
    """
    return subprocess.run(words, input=given, capture_output=True, env=environment, timeout=timeout_s, check=False)
