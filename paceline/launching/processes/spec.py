"""The start-up configuration of a worker or server process."""

import contextlib
import os
from pathlib import Path
from typing import Any, Literal

import msgspec

from paceline import job as jobs
from paceline.job import Job
from paceline.launching.script.loading import Script
from paceline.links.transport import Identity
from paceline.protocol.findings import Precaution
from paceline.protocol.membership.admission import CLOSED, Admission
from paceline.store.events.event_log import EventLog


class ProcessSpec(msgspec.Struct, frozen=True):
    """A process's role, job and peers. The launcher sends it over the control socket."""

    role: Literal["worker", "server"]
    index: int
    incarnation: int
    job: dict[str, Any]
    addresses: list[str]
    token: bytes
    folder: str
    threads: int
    script: Script = Script()
    argv: list[bytes] = []
    sys_path: list[str] = []
    cwd: str = ""
    host: str = ""
    """The network namespace of its emulated host, if any."""
    listen_fd: int = -1
    admission: Admission = CLOSED
    """Server 0's rules for workers that join."""
    checkpoint: str = ""
    """The checkpoint folder to resume from, if any."""
    saves: bool = False
    """Whether the run saves checkpoints. A launched process must know that before it can read the job."""
    session: str = ""
    """Identifies the server process that admitted a joined worker."""
    identity: Identity | None = None
    """The server's TLS key and certificate."""
    rank: int = 0
    """The process's rank within a multi-rank worker. Rank 0 is the leader, and the others are followers."""
    leader: str = ""
    """The address at which a launched leader waits for its followers."""
    local_rank: int = -1
    """The index that server 0 has given a joined worker's first process within its host."""
    memory_restarts: int = 0
    """How often the run has started again because its first step ran out of memory."""
    is_restart: bool = False
    """Whether the launcher has chosen `checkpoint` after a failure, and not the user."""
    precautions: tuple[Precaution, ...] = ()
    """What the run's failed checks have imposed."""
    may_return: bool = False
    """Whether a failed check may start the script again."""

    @property
    def name(self) -> str:
        """The name of the process and of its logs."""
        return f"{self.role}-{self.index}" + (f"-rank-{self.rank}" if self.rank else "")

    def to_job(self) -> Job:
        return jobs.job(**self.job)


def follower_log(spec: ProcessSpec) -> EventLog:
    """Return a follower's event log, which reports do not read. Without access to the run folder, it is discarded."""
    folder = Path(spec.folder) / "events" / "ranks"
    with contextlib.suppress(OSError):
        folder.mkdir(exist_ok=True)
    return EventLog(folder / f"{spec.name}.jsonl" if os.access(folder, os.W_OK) else Path(os.devnull))


def follower_output(spec: ProcessSpec) -> str:
    """Say where a follower's output is, for an error message."""
    is_launched = bool(spec.leader)
    return f"{spec.folder}/log/{spec.name}.log" if is_launched else f"the output of its rank {spec.rank}"


def needs_torch_at_start(job: Job) -> bool:
    """Return whether the servers and workers that a launcher starts should import PyTorch at once.

    With `paceline run --machines`, the programs hold the weights, and the server only coordinates them. If their
    optimizer turns out to need the server, it imports PyTorch then.
    """
    only_coordinates = bool(job.command) and job.is_pooled and not job.uses_local_steps
    return not only_coordinates
