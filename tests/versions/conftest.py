"""Tests that `run.sh` runs in an environment of its own. Only test_finetune.py downloads."""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

HANGS_S = 600
DEGRADED = ("Traceback", "instead of shared memory", "is untested", " lacks ")


class Shell(contextlib.ExitStack):
    """Runs `python` and `paceline` of this environment in one folder, and ends them afterwards."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self._logs = folder, {}

    def start(self, command, **variables):
        program, *words = command.split()
        log = self.folder / f"output-{len(self._logs)}"
        with log.open("w") as file:
            process = subprocess.Popen(
                [Path(sys.executable).with_name(program), *words],
                cwd=self.folder,
                env=os.environ | {"OMP_NUM_THREADS": "1"} | variables,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self._logs[process] = log
        self.callback(lambda: print(f"--- {command}\n{log.read_text()}"))
        self.callback(process.wait, HANGS_S)
        self.callback(process.kill)
        return process

    def finish(self, process):
        """Return the output of a command, which must succeed without falling back on anything."""
        assert process.wait(HANGS_S) == 0
        output = self._logs[process].read_text()
        assert not [each for each in DEGRADED if each in output]
        return output

    def run(self, command):
        return self.finish(self.start(command))

    def read(self, name, writer):
        """Wait for a file that the running command `writer` writes."""
        file, deadline_s = self.folder / name, time.monotonic() + HANGS_S
        while not (file.exists() and file.read_text()):
            assert writer.poll() is None
            assert time.monotonic() < deadline_s
            time.sleep(0.1)
        return file.read_text()

    def serve_and_join(self, arguments):
        """Serve a run, join it twice, and return its folder after all three commands have ended."""
        server = self.start(f"paceline serve {arguments} --listen 127.0.0.1:0 --name served --threads 1 --lease-s 1000")
        invitation = self.read("runs/served/invitation", server).strip()
        for process in [*(self.start("paceline join", PACELINE_INVITATION=invitation) for _ in range(2)), server]:
            self.finish(process)
        return self.folder / "runs" / "served"


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as opened:
        yield opened
