"""Answer the processes that want to enter a run: give them a slot, take them back, or name their leader."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.errors import JobError, NoPlace, RunRestarting
from paceline.job import Job
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member
from paceline.protocol.membership.local_ranks import LocalRanks
from paceline.run.server.coordinator_driver import CoordinatorDriver
from paceline.store.checkpoints import failed_checks
from paceline.store.checkpoints.checkpoint_folder import Checkpoint
from paceline.store.events.event_log import EventLog
from paceline.store.events.event_types import Slot
from paceline.store.events.reader import replay
from paceline.store.events.restarts import has_restarted, memory_restarts
from paceline.store.run import run_id


class Reception:
    """Runs on server 0, whose process has the id `session`. The launcher starts the first `launched` workers itself.

    Attributes:
        will_restart: Whether this server has ended in a way that the launcher answers by resuming from a checkpoint.
    """

    def __init__(
        self,
        job: Job,
        session: str,
        folder: Path,
        addresses: Sequence[str],
        launched: int,
        coordinator: CoordinatorDriver,
        links: Mapping[Member, Link],
        log: EventLog,
    ) -> None:
        self.will_restart = False
        self._job = job
        self._session = session
        self._folder = folder
        self._addresses = tuple(addresses)
        self._coordinator = coordinator
        self._links = links
        self._log = log
        self._origins = {slot.worker: slot.origin for slot in replay(folder / "events" / "server-0.jsonl", Slot)}
        """Where each rank last ran, also before a resume. Its own data and the files that it saved are there."""
        self._local_ranks = LocalRanks(transport.host(), launched * job.parallel.ranks)
        self._leaders: dict[str, m.Leader] = {}

    def admit(
        self, link: Link, hello: m.Hello, resumed: Checkpoint | None, accept: Callable[[Link, m.Hello], None]
    ) -> None:
        """Assign a slot to a joining worker, `accept` it under that identity, and send it the run's configuration."""
        try:
            m.check_protocol(hello.protocol, m.PROTOCOL)
            if self.will_restart:
                raise RunRestarting("the run is restarting from a checkpoint", "join again in a moment")
            must_meet = self._job.machines > 1 and not hello.leads_machines
            former = [rank for rank, origin in self._origins.items() if origin == hello.origin]
            index, incarnation = (-1, -1) if must_meet else self._coordinator.assign_slot(hello.index, former)
        except (NoPlace, JobError) as error:
            link.send(m.Abort(type(error).__name__, error.what, error.fix))
            return
        local_rank = -1
        if not must_meet:
            connected = {rank for role, rank in self._links if role == "worker"}
            processes = hello.processes if hello.processes > 0 else self._job.parallel.ranks
            local_rank = self._local_ranks.assign(index, hello.host, processes, connected)
            accept(link, msgspec.structs.replace(hello, index=index, incarnation=incarnation))
            self._record_origin(index, hello, has_trained=resumed is not None or not self._coordinator.is_gathering)
        link.send(
            m.Welcome(
                index,
                incarnation,
                jobs.to_table(failed_checks.restricted(self._job, self._folder)),
                self._addresses,
                str(self._folder),
                transport.host(),
                time.time(),
                resumed.manifest.number if resumed is not None and self._coordinator.is_gathering else -1,
                m.PROTOCOL,
                self._session,
                run_id(self._folder) if must_meet else "",
                local_rank,
                memory_restarts(self._folder) if hello.leads_machines else 0,
                is_restart=resumed is not None and has_restarted(self._folder),
                precautions=tuple(failed_checks.precautions(self._folder)),
                may_return=hello.leads_machines and failed_checks.may_return(self._job),
            )
        )

    def _record_origin(self, rank: int, hello: m.Hello, has_trained: bool) -> None:
        earlier = self._origins.get(rank, hello.origin)
        self._origins[rank] = hello.origin
        self._log.write("slot", worker=rank, origin=hello.origin)
        if rank == 0 and hello.index < 0 and has_trained and earlier != hello.origin:
            first = "machine 0" if self._job.is_pooled else "rank 0"
            text = (
                f"{first} has moved from {earlier} to {hello.origin}. Look there for the files that the script saves "
                "from now on, such as a Trainer's final model"
            )
            self._log.write("notice", text=text)

    def answer_rejoin(self, rejoin: m.Rejoin) -> m.RejoinReply:
        """Tell a worker whose link dropped whether it can continue."""
        if rejoin.session != self._session or self.will_restart:
            return m.RejoinReply("restarted")
        return m.RejoinReply(self._coordinator.rejoin_status(rejoin.rank, rejoin.incarnation))

    def add_leader(self, leader: m.Leader) -> None:
        """Record where the followers of a split worker find its leader, in place of that worker's earlier one."""
        others = {key: known for key, known in self._leaders.items() if known.worker != leader.worker}
        self._leaders = others | {leader.key: leader}

    def find_leader(self, key: str) -> m.Leader:
        """Return the leader with this key. If there is none yet, the answer has only the job."""
        return self._leaders.get(key) or m.Leader(key, "", -1, jobs.to_table(self._job))
