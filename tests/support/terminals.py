"""Commands as a user types them, each with its own folder and output."""

import os
import shlex
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.processes import descendants, signal_all

WAIT_S = 400


class Terminal:
    """Runs `command` in `folder`. As a context manager, it kills what is left of it."""

    def __init__(self, folder: Path, command: str, **variables: str) -> None:
        path = os.pathsep.join([sysconfig.get_path("scripts"), os.environ["PATH"]])
        self._file = tempfile.TemporaryFile("a+b")  # noqa: SIM115
        self.process = subprocess.Popen(
            shlex.split(command),
            cwd=folder,
            env=os.environ | {"PATH": path, "OMP_NUM_THREADS": "1"} | variables,
            stdin=subprocess.DEVNULL,
            stdout=self._file,
            stderr=self._file,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    @property
    def output(self) -> str:
        return os.pread(self._file.fileno(), 1 << 24, 0).decode(errors="replace")

    def wait_for(self, condition: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + WAIT_S
        while not condition():
            assert self.process.poll() is None, self.output
            assert time.monotonic() < deadline_s, self.output
            time.sleep(0.05)

    def expect_exit(self, code: int = 0) -> str:
        assert self.process.wait(WAIT_S) == code, self.output
        return self.output

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            signal_all([self.process.pid, *descendants(self.process.pid)], signal.SIGKILL)
        self.process.wait(WAIT_S)
        print(self.output, file=sys.stderr)
        self._file.close()


def execute(folder: Path, command: str, code: int = 0, **variables: str) -> str:
    """Return the output of a command that must exit with `code`."""
    with Terminal(folder, command, **variables) as terminal:
        return terminal.expect_exit(code)
