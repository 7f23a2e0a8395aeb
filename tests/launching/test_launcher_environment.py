"""Parsing the environment variables of torchrun, SLURM, Kubernetes and MPI."""

import os
import socket

import pytest

from paceline.errors import JobError
from paceline.launching.cluster.cpu_binding import threads_per_worker
from paceline.launching.cluster.launcher_environment import RankInfo, find

SHELL = {"HOME": "/home/ada", "PATH": "/usr/bin:/bin", "SHLVL": "1", "LANG": "C.UTF-8"}

TORCHRUN = {
    "LOCAL_RANK": "1", "RANK": "3", "GROUP_RANK": "1", "ROLE_RANK": "3", "ROLE_NAME": "default",
    "LOCAL_WORLD_SIZE": "2", "WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2", "ROLE_WORLD_SIZE": "4",
    "MASTER_ADDR": "node17.cluster", "MASTER_PORT": "41233", "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "3", "TORCHELASTIC_RUN_ID": "night", "TORCHELASTIC_USE_AGENT_STORE": "True",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "OMP_NUM_THREADS": "1",
}  # fmt: skip

SBATCH = {
    "SLURM_JOB_ID": "4242", "SLURM_JOBID": "4242", "SLURM_JOB_NAME": "digits", "SLURM_JOB_NUM_NODES": "2",
    "SLURM_JOB_NODELIST": "gpu[017-018]", "SLURM_NODELIST": "gpu[017-018]", "SLURM_NTASKS": "4", "SLURM_NPROCS": "4",
    "SLURM_TASKS_PER_NODE": "2(x2)", "SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_NODEID": "0",
    "SLURM_GTIDS": "0", "SLURM_CPUS_ON_NODE": "8", "SLURM_CLUSTER_NAME": "blue", "SLURM_SUBMIT_DIR": "/home/ada",
}  # fmt: skip
"""Of the batch script itself: one process, whatever SLURM_NTASKS says."""

SRUN = SBATCH | {
    "SLURM_STEP_ID": "0", "SLURM_STEPID": "0", "SLURM_STEP_NODELIST": "gpu[017-018]", "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_TASKS_PER_NODE": "2(x2)", "SLURM_PROCID": "3", "SLURM_LOCALID": "1",
    "SLURM_NODEID": "1", "SLURM_GTIDS": "2,3", "SLURM_LAUNCH_NODE_IPADDR": "10.4.0.17", "PMI_RANK": "3",
    "PMI_SIZE": "4", "PMI_JOBID": "4242.0",
}  # fmt: skip

PYTORCH_JOB = {
    "PYTHONUNBUFFERED": "1", "MASTER_PORT": "23456", "PET_MASTER_PORT": "23456", "MASTER_ADDR": "digits-master-0",
    "PET_MASTER_ADDR": "digits-master-0", "WORLD_SIZE": "3", "RANK": "2", "PET_NODE_RANK": "2", "PET_NNODES": "3",
    "PET_NPROC_PER_NODE": "auto", "KUBERNETES_SERVICE_HOST": "10.96.0.1", "HOSTNAME": "digits-worker-1",
}  # fmt: skip
"""Of a pod whose command is `python`; where it is `torchrun`, that sets what the workers have."""

OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2", "OMPI_COMM_WORLD_NODE_RANK": "1", "PMIX_RANK": "1",
    "PMIX_NAMESPACE": "prterun-box-771@1", "OMPI_UNIVERSE_SIZE": "2",
}  # fmt: skip


@pytest.mark.parametrize(
    ("variables", "place"),
    [
        ({}, None),
        (SBATCH, None),
        (SBATCH | {"SLURM_STEP_ID": "4294967290", "SLURM_STEP_NUM_TASKS": "1"}, None),  # a shell within the job
        ({"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "localhost", "MASTER_PORT": "1"}, None),
        ({"RANK": "7"}, None),  # somebody's own variable
        (TORCHRUN, RankInfo("torchrun", 3, 4, 1, 2, "node17.cluster", 41233, "night", has_store=True)),
        (SRUN | TORCHRUN, RankInfo("torchrun", 3, 4, 1, 2, "node17.cluster", 41233, "night", has_store=True)),
        (SRUN, RankInfo("srun", 3, 4, 1, 2, "gpu017", 0, "slurm-4242.0")),
        (
            SRUN | {"MASTER_ADDR": "gpu017-ib0", "MASTER_PORT": "29500"},
            RankInfo("srun", 3, 4, 1, 2, "gpu017-ib0", 29500, "slurm-4242.0"),
        ),
        (SRUN | OPEN_MPI, RankInfo("mpirun", 1, 2, 1, 2, "127.0.0.1", 0, "mpi-prterun-box-771@1")),
        (SRUN | OPEN_MPI | {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"}, None),
        (SRUN | {"SLURM_PROCID": "0", "SLURM_PTY_PORT": "40001"}, None),
        (SRUN | {"SLURM_PTY_PORT": "40001"}, RankInfo("srun", 3, 4, 1, 2, "gpu017", 0, "slurm-4242.0")),
        (PYTORCH_JOB, RankInfo("the environment", 2, 3, 0, 1, "digits-master-0", 23456, has_local_rank=False)),
        (OPEN_MPI, RankInfo("mpirun", 1, 2, 1, 2, "127.0.0.1", 0, "mpi-prterun-box-771@1")),
        (
            {"PMI_RANK": "2", "PMI_SIZE": "4", "MPI_LOCALRANKID": "0", "MPI_LOCALNRANKS": "2", "MASTER_ADDR": "n1"},
            RankInfo("mpirun", 2, 4, 0, 2, "n1", 0, "mpi-"),
        ),
    ],
)
def test_each_launcher_is_understood(variables: dict[str, str], place: RankInfo | None) -> None:
    assert find(SHELL | variables) == place


@pytest.mark.parametrize(
    ("variables", "what"),
    [
        (TORCHRUN | {"RANK": "4"}, "RANK = 4 and WORLD_SIZE = 4"),
        (TORCHRUN | {"MASTER_PORT": "http"}, "MASTER_PORT = 'http'"),
        (PYTORCH_JOB | {"WORLD_SIZE": "6"}, "each of the 3 pods"),
        (OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "1"}, "MASTER_ADDR is not set"),
    ],
)
def test_inconsistent_variables_raise(variables: dict[str, str], what: str) -> None:
    with pytest.raises(JobError, match=what):
        find(variables)


def test_hydra_jobs_differ_by_their_proxy_or_scheduler_job() -> None:
    hydra = {"PMI_RANK": "0", "PMI_SIZE": "2", "MPI_LOCALRANKID": "0", "MPI_LOCALNRANKS": "2"}
    proxy, rank = socket.socketpair()
    with proxy, rank:
        found = [find(hydra | more) for more in ({"PMI_FD": str(rank.fileno())}, {"PBS_JOBID": "7"})]
    assert [ranks and ranks.run for ranks in found] == [f"mpi-proxy-{os.getpid()}", "mpi-7"]


@pytest.mark.parametrize(
    ("variables", "threads"),
    [
        (SRUN, 2),
        (SRUN | {"SLURM_CPUS_PER_TASK": "4"}, 4),
        (SRUN | {"SLURM_CPU_BIND_TYPE": "mask_cpu:", "SLURM_CPU_BIND_LIST": "0x0F,0xF0"}, 4),
        (SRUN | TORCHRUN | {"SLURM_CPUS_PER_TASK": "4"}, 2),
        (OPEN_MPI, 4),
    ],
)
def test_bound_cores_are_not_divided_again(
    variables: dict[str, str], threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8 if pid else 4)))
    assert threads_per_worker(4, 2, variables) == threads
