"""Run a command under a hard memory limit, and record its private memory."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.harness import Unavailable
from benchmarks.pooled.runs import ENVIRONMENT, LIMIT_S, ROOT, CommandFailed

SAMPLE_S = 0.01


def new_cgroup() -> Path:
    """Create a memory cgroup inside this process's own, so that the outer limits still hold."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            if ":memory:" in line:
                return Path(tempfile.mkdtemp(prefix="paceline-", dir=f"/sys/fs/cgroup/memory{line.split(':', 2)[2]}"))
    raise Unavailable("The memory limits need root, and the memory controller of cgroup v1.")


class Limited:
    """A Python command and its children. The kernel evicts their file pages at the limit, and then kills them."""

    def __init__(self, folder: Path, name: str, *words: str, limit_bytes: float = 0) -> None:
        self.name, self._log, self._reports = name, folder / f"{name}.log", folder / f"{name}.jsonl"
        self._cgroup, self._samples = new_cgroup(), [(0.0, 0)]
        if limit_bytes:
            self.limit(limit_bytes)
        self._reports.touch()
        env = os.environ | ENVIRONMENT | {"PYTHONPATH": str(ROOT), "REPORTS": str(self._reports)}
        command = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(self._cgroup), sys.executable, *words]
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._sampler = threading.Thread(target=self._sample, daemon=True)
        self._sampler.start()

    def limit(self, nbytes: float) -> None:
        (self._cgroup / "memory.limit_in_bytes").write_text(str(int(nbytes)))
        (self._cgroup / "memory.swappiness").write_text("0")

    @property
    def output(self) -> str:
        return self._log.read_text()

    def reports(self, key: str) -> list[dict[str, Any]]:
        """Return the script's reports that have this key."""
        return [each for each in map(json.loads, self._reports.read_text().split("\n")[:-1]) if key in each]

    def peak_bytes(self, from_s: float = 0.0, until_s: float = float("inf")) -> int:
        return max((nbytes for at_s, nbytes in self._samples if from_s <= at_s < until_s), default=0)

    def peaks_by_phase(self) -> dict[str, int]:
        phases, peaks = self.reports("phase"), dict[str, int]()
        for each, until_s in zip(phases, [*(each["at_s"] for each in phases[1:]), float("inf")], strict=False):
            peaks[each["phase"]] = max(peaks.get(each["phase"], 0), self.peak_bytes(each["at_s"], until_s))
        return peaks

    def kill(self) -> None:
        """End the command and its children at once, and remove the cgroup."""
        deadline_s = time.monotonic() + LIMIT_S
        self.process.kill()
        self._sampler.join(LIMIT_S)
        while self._cgroup.exists() and time.monotonic() < deadline_s:
            with contextlib.suppress(OSError):
                for pid in self._pids():
                    os.kill(int(pid), signal.SIGKILL)
                self._cgroup.rmdir()
            time.sleep(SAMPLE_S)

    def _pids(self) -> list[str]:
        return (self._cgroup / "cgroup.procs").read_text().split()

    def _sample(self) -> None:
        while self.process.poll() is None:
            with contextlib.suppress(OSError):
                sizes = [Path(f"/proc/{pid}/statm").read_text().split() for pid in self._pids()]
                pages = sum(int(resident) - int(in_files) for _, resident, in_files, *_ in sizes)
                self._samples.append((time.monotonic(), pages * os.sysconf("SC_PAGE_SIZE")))
            time.sleep(SAMPLE_S)


def wait(*commands: Limited, until: Callable[[], object] | None = None) -> None:
    """Wait for a condition, by default until all commands have succeeded. Raises CommandFailed."""
    deadline_s = time.monotonic() + LIMIT_S
    while True:
        codes = [each.process.poll() for each in commands]
        if until() if until else set(codes) == {0}:
            return
        if any(codes) or None not in codes or time.monotonic() > deadline_s:
            logs = (f"{each.name}, with the peaks {each.peaks_by_phase()}:\n{each.output[-2000:]}" for each in commands)
            raise CommandFailed("\n".join([f"A command failed or timed out. The exit codes are {codes}.", *logs]))
        time.sleep(0.1)
