"""Workers of several ranks under real torchrun, SLURM, Open MPI and `paceline join`."""

import shutil
from pathlib import Path

import pytest

from paceline.links.emulation import namespaces
from tests.cluster.host import Host
from tests.cluster.test_slurm import slurm as slurm
from tests.cluster.test_torchrun import TORCHRUN
from tests.scripts import multi_rank
from tests.support.models import wait_for

TARGET = f"{multi_rank.__file__}:train"
TRAIN = ("paceline", "train", TARGET, "--fsdp", "2", "--name", "run")


def test_a_worker_that_spans_two_hosts_is_preempted_and_resumes(tmp_path: Path) -> None:
    torchrun = ("torchrun", "--nnodes=2", f"--master-addr={namespaces.address(0)}", "-m")
    preempted = (*TRAIN, "--save-every", "1000", "--args.fault", "SIGTERM")
    with namespaces.star(2, 1e9) as names, Host(names[0], tmp_path) as first, Host(names[1], tmp_path) as second:
        for command in (preempted, ("paceline", "train", "--resume", "runs/run")):
            nodes = [
                host.start(*torchrun, *command, PET_NODE_RANK=str(node), PACELINE_TOKEN="a secret")
                for node, host in enumerate((first, second))
            ]
            assert [first.wait(node) != 0 for node in nodes] == [command is preempted] * 2
    multi_rank.check_weights(tmp_path / "runs" / "run", data_ranks=2)


@pytest.mark.parametrize("saving", [("--save-every", "1"), ()])
def test_torchrun_restarts_a_worker_that_has_lost_a_rank(host: Host, saving: tuple[str, ...]) -> None:
    host.run(*TORCHRUN, "2", "--max-restarts=1", "-m", *TRAIN, *saving, "--args.fault", "SIGKILL")
    multi_rank.check_weights(host.folder / "runs" / "run", data_ranks=2)


def test_srun(slurm: Host) -> None:
    slurm.variables["PACELINE_TOKEN"] = "a secret"
    slurm.run("srun", "--ntasks=2", *TRAIN)
    multi_rank.check_weights(slurm.folder / "runs" / "run", data_ranks=2)


@pytest.mark.skipif(not shutil.which("mpirun"), reason="Open MPI is not installed")
def test_mpirun_forms_two_workers_from_a_script_that_joins(host: Host) -> None:
    command = ("mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "4")
    host.run(*command, "-x", "PACELINE_TOKEN=secret", "python", multi_rank.__file__)
    (folder,) = (host.folder / "runs").iterdir()
    multi_rank.check_weights(folder, data_ranks=4)


def test_a_served_run_replaces_a_worker_with_one_under_torchrun(host: Host) -> None:
    faults = ("--args.fault", "SIGKILL", "--args.others_hang", "true")
    server = host.start("paceline", "serve", TARGET, "--workers", "1:2", "--name", "run", *faults)
    wait_for((host.folder / "runs" / "run" / "invitation").exists)
    assert host.wait(host.start("paceline", "join", "--fsdp", "2")) == 3
    assert "rank 1 of worker 0 was lost" in host.output
    assert not multi_rank.running(host.folder)
    host.run(*TORCHRUN, "2", "-m", "paceline", "join", "--fsdp", "2")
    assert host.wait(server) == 0
    multi_rank.check_weights(host.folder / "runs" / "run", data_ranks=2)
