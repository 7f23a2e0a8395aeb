"""Run commands in a network namespace, so that no launcher or daemon listens on the real network."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from paceline.links.emulation import namespaces
from tests.scripts import preempted
from tests.support.models import HANGS_S, wait_for
from tests.support.processes import descendants, signal_all
from tests.support.warm_python import WarmPython

Process = subprocess.Popen[str] | WarmPython

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"

COMMAND_HANGS_S = 3 * HANGS_S
"""Each process under a launcher imports PyTorch itself, which together can take minutes on two busy cores."""


class Host:
    """Starts processes in `folder`. On exit, it kills them and prints their output for pytest's report."""

    def __init__(self, namespace: str, folder: Path) -> None:
        self.namespace, self.folder = namespace, folder
        self.log = folder / f"{namespace}.log"
        self.log.touch()
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.variables = os.environ | {"PYTHONPATH": str(ROOT), "PATH": path, "OMP_NUM_THREADS": "1"}
        self._started: list[Process] = []

    @property
    def output(self) -> str:
        return self.log.read_text()

    def start(self, *command: str, **variables: str) -> Process:
        """Start a command. `paceline` is forked with PyTorch imported, unless another program starts it."""
        if command[0] != "paceline":
            return self._start(command, variables, is_piped=False)
        with self.log.open("a") as log:
            process = WarmPython(["-m", *command], log, self.folder, self.variables | variables, self.namespace)
        self._started.append(process)
        return process

    def run(self, *command: str) -> str:
        """Return the standard output of a command that must succeed."""
        process = self._start(command, {}, is_piped=True)
        printed, _ = process.communicate(timeout=COMMAND_HANGS_S)
        assert process.returncode == 0, printed
        return printed

    def wait(self, process: Process) -> int:
        return process.wait(COMMAND_HANGS_S)

    def wait_for_pause(self, process: Process) -> int:
        """Wait until `preempted.train` is ready for SIGTERM, and return rank 0's process id."""
        wait_for(lambda: preempted.paused_pid(self.folder) or process.poll() is not None)
        assert process.poll() is None
        return preempted.paused_pid(self.folder)

    def _start(self, command: tuple[str, ...], variables: dict[str, str], is_piped: bool) -> subprocess.Popen[str]:
        with self.log.open("a") as log, namespaces.inside(self.namespace):  # `ip netns exec` hides slurmd's cgroups.
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.variables | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if is_piped else log,
                stderr=log,
                text=True,
            )
        self._started.append(process)
        return process

    def __enter__(self) -> Host:
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._started):
            if process.poll() is None:
                signal_all([process.pid, *descendants(process.pid)], signal.SIGKILL)
                self.wait(process)
        print(self.output)
