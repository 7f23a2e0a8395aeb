"""The sbatch example on a real single-node SLURM, which signals every process of a job step."""

import shutil
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.host import EXAMPLES, Host
from tests.scripts import preempted
from tests.support.models import wait_for

CONFIGURATION = """
ClusterName=test
SlurmctldHost={node}(127.0.0.1)
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={state}/munge.socket,cred_expire=5
StateSaveLocation={state}
SlurmdSpoolDir={state}/spool
SlurmctldPidFile={state}/slurmctld.pid
SlurmdPidFile={state}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
ReturnToService=2
KillWait=60
NodeName={node} NodeAddr=127.0.0.1 CPUs=2
PartitionName=all Nodes={node} Default=YES State=UP
"""

EXAMPLE_COMMAND = "srun paceline train examples/digits.py:train --save-every 60s"


@pytest.fixture
def slurm(host: Host) -> Iterator[Host]:
    if missing := [name for name in ("munged", "slurmctld", "slurmd", "sbatch") if not shutil.which(name)]:
        pytest.skip(f"{missing[0]} is not installed")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as state:  # Socket paths must be short.
        Path(state, "spool").mkdir()
        Path(state, "slurm.conf").write_text(
            CONFIGURATION.format(node=socket.gethostname().partition(".")[0], state=state)
        )
        host.variables |= {"SLURM_CONF": f"{state}/slurm.conf", "MASTER_ADDR": "127.0.0.1"}
        host.run("mungekey", "--create", f"--keyfile={state}/munge.key")
        files = [f"--{kind}-file={state}/munge.{kind}" for kind in ("key", "pid", "seed")]
        host.start("munged", "--foreground", "--force", f"--socket={state}/munge.socket", *files)
        wait_for(Path(state, "munge.socket").exists)
        host.start("slurmctld", "-D")
        host.start("slurmd", "-D")
        yield host
        host.run("scancel", "--signal=KILL", "--partition=all")
        wait_for(lambda: not queue(host))


def queue(slurm: Host, *options: str) -> str:
    """Return the state of the only job, or "" once it has ended."""
    time.sleep(0.3)
    return slurm.run("squeue", "--noheader", "--format=%T", *options).strip()


@pytest.mark.parametrize(
    ("command", "preempt"),
    [
        (f"srun paceline train {preempted.__file__}:train --save-every 60s", "scancel --signal=TERM"),
        (f"srun python {preempted.__file__}", "scontrol requeue"),
        (f"srun --ntasks=1 --ntasks-per-node=1 python {preempted.__file__}", "scancel --signal=TERM"),
    ],
    ids=["time limit", "preemption", "single task"],
)
def test_a_requeued_job_resumes(slurm: Host, command: str, preempt: str) -> None:
    script = (EXAMPLES / "cluster" / "digits.sbatch").read_text()
    assert EXAMPLE_COMMAND in script
    (slurm.folder / "job.sbatch").write_text(script.replace(EXAMPLE_COMMAND, command))
    job = slurm.run(
        "sbatch", "--parsable", "--nodes=1", "--cpus-per-task=1", f"--output={slurm.log}", "job.sbatch"
    ).strip()
    wait_for(lambda: preempted.paused_pid(slurm.folder) or not queue(slurm))
    slurm.run(*preempt.split(), job)
    wait_for(lambda: not queue(slurm))
    assert queue(slurm, "--states=all") == "COMPLETED"
    assert "Restarts=1" in slurm.run("scontrol", "show", "job", job)
    (folder,) = (slurm.folder / "runs").iterdir()
    preempted.check_resumed(folder)
