"""Read this process's rank from the environment variables of torchrun (also on Kubernetes), srun or mpirun."""

import contextlib
import os
import re
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass

from paceline.errors import JobError

MASTER = ("MASTER_ADDR", "MASTER_PORT")

RUN_ID = "PACELINE_RUN_ID"
"""Names one run across all starts of its job."""

JOB_IDS = ("PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid", "PMI_JOBID")
SCHEDULER_JOB_IDS = (RUN_ID, "SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")

MPI = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
)
"""The variables of Open MPI, followed by those of MPICH and Intel MPI."""


@dataclass(frozen=True)
class RankInfo:
    """This process's position among those that `launcher` started. `host` is rank 0's, and `port` is that of its
    TCPStore, or 0 without one. `run` distinguishes launches on the same hosts."""

    launcher: str
    rank: int
    world: int
    local_rank: int
    local_world: int
    host: str
    port: int = 0
    run: str = ""
    has_store: bool = False
    """Whether the launcher hosts the TCPStore. Otherwise rank 0 does."""
    has_local_rank: bool = True
    """Whether the launcher has set `local_rank`. A user who exports the variables by hand may leave it out."""

    @property
    def restarts(self) -> bool:
        """Whether the launcher may restart its processes."""
        return self.launcher == "torchrun"

    @property
    def listens_on(self) -> str:
        """The address for rank 0 to bind: loopback, or all interfaces.

        >>> [RankInfo("torchrun", 0, 2, 0, 1, host).listens_on for host in ("127.0.0.1", "node7")]
        ['127.0.0.1', '0.0.0.0']
        """
        if self.host in ("127.0.0.1", "::1") or (self.host == "localhost" and self.local_world == self.world):
            return "[::1]" if self.host == "::1" else "127.0.0.1"
        return "[::]" if ":" in self.host else "0.0.0.0"


def find(variables: Mapping[str, str]) -> RankInfo | None:
    """Return None without an external launcher. Raises JobError for inconsistent or incomplete variables.

    >>> find({"PATH": "/bin"})
    >>> find({"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}).rank
    1
    """
    if "TORCHELASTIC_RUN_ID" in variables:
        return _of_torch("torchrun", variables)
    if variables.get("WORLD_SIZE", "1") != "1" and all(name in variables for name in ("RANK", *MASTER)):
        _check_one_process_per_pod(variables)
        return _of_torch("the environment", variables)
    # Batch scripts and interactive shells also have SLURM's variables, but are single processes.
    is_task = "SLURM_PROCID" in variables and variables.get("SLURM_STEP_NUM_TASKS", "1") != "1"
    if is_task and not is_mpi_rank(variables):
        return None if _is_in_pty_shell(variables) else _of_slurm(variables)
    for rank, world, local_rank, local_world in MPI:
        if rank in variables:
            return (
                None if variables.get(world, "1") == "1" else _of_mpi(variables, rank, world, local_rank, local_world)
            )
    return None


def is_mpi_rank(variables: Mapping[str, str]) -> bool:
    """Return whether mpirun started this process. Any SLURM task variables are then those of MPI's daemon."""
    return "OMPI_COMM_WORLD_RANK" in variables or "MPI_LOCALRANKID" in variables


def _is_in_pty_shell(variables: Mapping[str, str]) -> bool:
    """Detect `srun -n4 --pty bash`, whose other tasks have exited. An `srun` typed into that shell passes
    SLURM_PTY_PORT on to its tasks, but gives them no terminal."""
    task = variables.get("SLURM_TASK_PID", "unknown")
    if "SLURM_PTY_PORT" not in variables or variables["SLURM_PROCID"] != "0" or task == str(os.getpid()):
        return False
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{task}/fd/0").startswith("/dev/pts/")
    return True


def _check_one_process_per_pod(variables: Mapping[str, str]) -> None:
    """A PyTorchJob counts `nprocPerNode` processes a pod in WORLD_SIZE, but only torchrun starts that many."""
    pods = variables.get("PET_NNODES", "")
    world = variables["WORLD_SIZE"]
    if pods.isdecimal() and pods != world and "LOCAL_RANK" not in variables:
        what = f"WORLD_SIZE = {world}, but each of the {pods} pods (PET_NNODES) runs a single process"
        raise JobError(what, "use torchrun as the pod's command, or set nprocPerNode to 1")


def is_standalone(variables: Mapping[str, str]) -> bool:
    """Return whether this process was started without an external launcher."""
    try:
        return find(variables) is None
    except JobError:
        return False


def _of_torch(launcher: str, variables: Mapping[str, str]) -> RankInfo:
    rank, world = _ranks(variables, "RANK", "WORLD_SIZE")
    return RankInfo(
        launcher,
        rank,
        world,
        _number(variables, "LOCAL_RANK", 0),
        _number(variables, "LOCAL_WORLD_SIZE", 1),
        variables.get("MASTER_ADDR", ""),
        _number(variables, "MASTER_PORT"),
        variables.get("TORCHELASTIC_RUN_ID", ""),
        variables.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        "LOCAL_RANK" in variables,
    )


def _of_slurm(variables: Mapping[str, str]) -> RankInfo:
    rank, world = _ranks(variables, "SLURM_PROCID", "SLURM_STEP_NUM_TASKS")
    nodes = variables.get("SLURM_STEP_NODELIST") or variables.get("SLURM_JOB_NODELIST", "")
    counts = tasks_per_node(variables.get("SLURM_STEP_TASKS_PER_NODE", "1"))
    node = min(_number(variables, "SLURM_NODEID", 0), len(counts) - 1)
    job = variables.get("SLURM_JOB_ID", "")
    step = variables.get("SLURM_STEP_ID", "")
    return RankInfo(
        "srun",
        rank,
        world,
        _number(variables, "SLURM_LOCALID", 0),
        counts[node],
        variables.get("MASTER_ADDR") or first_host(nodes),
        _number(variables, "MASTER_PORT", 0),
        f"slurm-{job}.{step}",
    )


def _of_mpi(variables: Mapping[str, str], *names: str) -> RankInfo:
    rank, world = _ranks(variables, names[0], names[1])
    local_world = _number(variables, names[3], 1)
    host = variables.get("MASTER_ADDR") or ("127.0.0.1" if local_world == world else "")
    if not host:
        raise JobError(
            f"mpirun started {world} processes on several hosts, but MASTER_ADDR is not set",
            "export MASTER_ADDR, the host of rank 0, and with Open MPI add -x MASTER_ADDR -x PACELINE_TOKEN",
        )
    run = _mpi_job_id(variables, is_one_host=local_world == world)
    port = _number(variables, "MASTER_PORT", 0)
    local_rank = _number(variables, names[2], 0)
    is_set = names[2] in variables
    return RankInfo("mpirun", rank, world, local_rank, local_world, host, port, f"mpi-{run}", has_local_rank=is_set)


def _mpi_job_id(variables: Mapping[str, str], is_one_host: bool) -> str:
    """Return an id that all ranks of this job share, or "". MPICH's Hydra sets none, but its proxy, which starts all
    ranks of a host, can be identified through the PMI socket."""
    ids = [variables.get(name) for name in JOB_IDS]
    if hasattr(socket, "SO_PEERCRED") and is_one_host and variables.get("PMI_FD", "").isdecimal():
        file = int(variables["PMI_FD"])
        with contextlib.suppress(OSError), socket.fromfd(file, socket.AF_UNIX, socket.SOCK_STREAM) as pmi:
            proxy, _, _ = struct.unpack("3i", pmi.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            ids.append(f"proxy-{proxy}" if proxy else "")
    return next(filter(None, [*ids, *map(variables.get, SCHEDULER_JOB_IDS)]), "")


def _ranks(variables: Mapping[str, str], rank: str, world: str) -> tuple[int, int]:
    """Raises JobError for a rank outside the world."""
    found = _number(variables, rank), _number(variables, world)
    if not 0 <= found[0] < found[1]:
        what = f"{rank} = {found[0]} and {world} = {found[1]} in the environment"
        raise JobError(what, f"ranks are 0 to {world} - 1; unset both to run standalone")
    return found


def _number(variables: Mapping[str, str], name: str, default: int | None = None) -> int:
    text = variables.get(name) or (None if default is None else str(default))
    if text is None or not text.isdecimal():
        raise JobError(f"{name} = {text!r} in the environment", "set it to a non-negative integer")
    return int(text)


def first_host(nodes: str) -> str:
    """Return the first host of a compressed SLURM node list.

    >>> first_host("gpu[007-010,12],login1"), first_host("a1,a2"), first_host("rack[2-3]n[05,07]")
    ('gpu007', 'a1', 'rack2n05')
    """
    first = re.match(r"(?:[^,\[]|\[[^\]]*\])*", nodes)
    return re.sub(r"\[(\d+)[^\]]*\]", r"\1", first.group() if first else "")


def tasks_per_node(counts: str) -> list[int]:
    """Expand SLURM's compressed task counts.

    >>> tasks_per_node("2(x3),1")
    [2, 2, 2, 1]
    """
    found: list[int] = []
    for part in counts.split(","):
        count, _, times = part.partition("(x")
        found += [int(count)] * int(times.rstrip(")") or 1)
    return found
