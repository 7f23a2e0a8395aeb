"""What it costs to bring data and an environment to a host, over a real sshd."""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.harness import Unavailable, interleave, row
from benchmarks.served_hosts import LATENCY_S
from paceline.links.emulation import namespaces
from tests.cluster.ssh_lab import Lab, folder_of_wheels
from tests.support import ssh_server
from tests.support.ssh_server import ALIAS

BITS_PER_S = 100e6
TIMEOUT_S = 900.0
LINK = f"{BITS_PER_S / 1e6:g} Mbit/s and {1000 * LATENCY_S:g} ms each way"

DATA = {"one file of 250 MB": (1, 250_000_000), "10,000 files of 10 kB": (10_000, 10_000)}

SEND = f"""
from paceline.config.hosts import SshHost
from paceline.launching.ssh.route import Route
from paceline.launching.ssh.setup.data import Data
Data(["data"]).send(Route(SshHost.parse("{ALIAS}")), "~/sent", "~/software")
"""


def _timed(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def _transfer_s(lab: Lab, *command: str) -> float:
    shutil.rmtree(lab.server.home / "sent", ignore_errors=True)
    run = functools.partial(subprocess.run, command, cwd=lab.project, env=os.environ | {"PATH": lab.server.path})
    with namespaces.inside(lab.here):
        return _timed(lambda: run(check=True, capture_output=True, timeout=TIMEOUT_S))


def _transfer(name: str, folder: Path, repetitions: int) -> dict[str, Any]:
    count, nbytes = DATA[name]
    with Lab(folder, bits_per_s=BITS_PER_S, delays_s=[LATENCY_S] * 2) as lab:
        (lab.project / "data").mkdir()
        for index in range(count):
            (lab.project / "data" / str(index)).write_bytes(os.urandom(nbytes))
        cases = {
            "rsync": lambda: _transfer_s(lab, "rsync", "-a", "data", f"{ALIAS}:{lab.server.home}/sent"),
            "`--send`": lambda: _transfer_s(lab, sys.executable, "-c", SEND),
        }
        seen = interleave(cases, repetitions)
    how = f"random bytes, from the start of each process to its end, against `rsync -a`; {LINK}"
    label = f"fresh_host: {name}, rsync / `--send`"
    return row(
        label, (seen["rsync"], seen["`--send`"]), 0.9, cases=("rsync", "`--send`"), how=how, higher_is_better=True
    )


def _later_run(folder: Path, repetitions: int) -> dict[str, Any]:
    with (
        folder_of_wheels() as wheels,
        Lab(folder, {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": wheels}, True, BITS_PER_S, [LATENCY_S] * 2) as lab,
    ):

        def run_s(flags: str = "") -> float:
            return _timed(
                lambda: lab.start(f"run --hosts {ALIAS} {flags} --shares 1,1 -- python train.py").expect_exit()
            )

        first_s = run_s()
        (python,) = lab.server.home.glob("paceline-projects/.paceline/environments/*")
        seen = interleave({"built": run_s, "named": lambda: run_s(f"--remote-python {python}")}, repetitions)
    how = (
        f"whole commands of twelve tiny steps, in the environment that a first command of {first_s:.0f} s has built on "
        f"a bare host from a folder of wheels there; {LINK}"
    )
    label = "fresh_host: a later command, no flag / `--remote-python`"
    cases = ("no flag", "`--remote-python`")
    return row(label, (seen["built"], seen["named"]), None, cases=cases, how=how, higher_is_better=False)


def fresh_host(long: bool = False) -> Iterator[dict[str, Any]]:
    """A first `--send` against rsync, and a run in an environment that paceline has built against a named one."""
    if lacking := ssh_server.why_unavailable():
        raise Unavailable(lacking)
    for measure in (*(functools.partial(_transfer, name) for name in DATA), _later_run):
        with tempfile.TemporaryDirectory() as folder:
            os.chmod(folder, 0o755)  # The bare host's user writes to the program's gates.
            yield measure(Path(folder), 7 if long else 3)
