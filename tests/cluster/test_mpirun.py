"""Real Open MPI, with a script that calls `paceline.join()`."""

import shutil
import signal

import pytest

from tests.cluster.host import Host
from tests.scripts import preempted
from tests.support.processes import descendants, signal_all


@pytest.mark.skipif(not shutil.which("mpirun"), reason="Open MPI is not installed")
def test_sigterm_to_all_processes_and_a_second_start(host: Host) -> None:
    command = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "2"]
    command += ["-x", "PACELINE_TOKEN", "-x", "PACELINE_RUN_ID", "python", preempted.__file__, "join"]
    host.variables |= {"PACELINE_TOKEN": "a secret", "PACELINE_RUN_ID": "night"}
    mpirun = host.start(*command)
    host.wait_for_pause(mpirun)
    signal_all(descendants(mpirun.pid), signal.SIGTERM)
    assert host.wait(mpirun) == 75
    assert "Traceback" not in host.output
    host.run(*command)
    preempted.check_resumed(host.folder / "runs" / "named")
