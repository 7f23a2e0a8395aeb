"""Run under torchrun, srun or mpirun: each process is a worker or one of its ranks. Rank 0 starts the servers."""

import contextlib
import dataclasses
import functools
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.errors import Interrupted, JobError, PacelineError, Suspended
from paceline.job import Job
from paceline.launching.cluster import invitation, rendezvous, requeue
from paceline.launching.cluster.launcher_environment import RankInfo
from paceline.launching.cluster.rendezvous import Rendezvous, ServedRun
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.script import globals_transfer
from paceline.launching.script.loading import main_script
from paceline.links import transport
from paceline.protocol.lifecycle.state_machine import Role
from paceline.run.launcher import joined_ranks, server_daemon
from paceline.run.launcher.joined_worker import JoinedRank, acquire_slot, begin
from paceline.run.launcher.server_daemon import LaunchRequest
from paceline.run.session.lifecycle_driver import LifecycleDriver
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.run import Run
from paceline.supervisor.descendants import wait_for_exit
from paceline.train.worker import Joined
from paceline.utils import signals
from paceline.utils.log import notice

UNSEEDED_WARNING = (
    "each process used different random numbers before the run started. If they split or select "
    "data, call torch.manual_seed(0) first, or move that code into the train function"
)

_begun: list[RankInfo] = []


class ExternalRun:
    """This rank's membership in the run. `joined` is None if the run finished before this process restarted."""

    joined: JoinedRank | None = None

    def __init__(self, ranks: RankInfo, request: LaunchRequest) -> None:
        if _begun:
            what = f"cannot start a second run under {ranks.launcher}: the other ranks exited after the first"
            raise JobError(what, "start the script once for each run")
        job = fit_job(request.job, ranks)
        _begun.append(ranks)
        if ranks.rank == 0 and ranks.world > 1 and globals_transfer.used_unseeded_rng():
            notice(UNSEEDED_WARNING)
        self._place = ranks
        self._signals = contextlib.ExitStack()
        self._served = ServedRun("")
        self._rendezvous: Rendezvous | None = None
        if invitation.VARIABLE in os.environ:
            self.joined = self._join(str(invitation.find()))
            return
        self._rendezvous = rendezvous.create(ranks, os.environ, job)
        if ranks.rank:
            self.joined = rendezvous.wait(self._rendezvous, self._enter, job.start_s)
        else:
            self._begin(self._rendezvous, job, request)

    def _begin(self, discovery: Rendezvous, job: Job, request: LaunchRequest) -> None:
        """Start the run, or rejoin or resume it if this process was restarted."""
        before = (server_daemon.find() or discovery.lookup()) if self._place.restarts else None
        if before is not None and self._rejoin(before):
            discovery.publish(self._served)  # A restart may have replaced the store.
            return
        resume = request.resume
        if not resume and before is not None:
            if checkpoint_folder.committed(Path(before.folder)):
                resume = before.folder
            elif any(job.saves) and not Path(before.folder).exists():
                notice(f"rank 0 has moved to a host without {before.folder}: put `runs` on shared storage to resume")
        attempt = requeue.identify(job, os.environ, self._place)
        served = server_daemon.start(dataclasses.replace(request, job=job, resume=resume), discovery, attempt)
        discovery.publish(served)
        self.joined = self._enter(served)

    def _rejoin(self, served: ServedRun) -> bool:
        """Return True if the earlier run was rejoined or has finished successfully."""
        try:
            self.joined = self._enter(served)
        except rendezvous.RUN_GONE:
            if served.host != transport.host():
                return False
            try:
                server_daemon.wait_for_outcome(served)
            except PacelineError:
                return False
            self._served = msgspec.structs.replace(served, is_over=True)
        return True

    def _enter(self, served: ServedRun) -> JoinedRank | None:
        self._served = served
        return None if served.is_over else self._join(served.invitation)

    def _join(self, invited: str) -> JoinedRank:
        """Join with the split of the served job. After a resume, only rank 0 has read that from the run folder."""
        job = joined_ranks.served_job(invited)
        joined = joined_ranks.join_launched(invited, self._place, job, lambda index: acquire_slot(invited, index))
        return joined._replace(lifecycle=joined.lifecycle or LifecycleDriver(Role.CLUSTER, any(job.saves)))

    def defer_sigterm(self, job: Job) -> contextlib.ExitStack:
        """Answer SIGTERM with a checkpoint until `end`, or until the result is closed.

        torchrun sends the same signal whether it is exiting or restarting its workers, so both save and end the run.
        A run that is served elsewhere is left running, because a restarted rank 0 could not resume it.
        """
        use_exit_codes()
        lifecycle = None if self.joined is None else self.joined.lifecycle
        if lifecycle is not None and lifecycle.decisions.role is Role.CLUSTER:  # A follower is listening already.
            self._signals.callback(lifecycle.close)
            if any(job.saves) and not (self._place.restarts and self._rendezvous is None):
                lifecycle.listen(signals.SIGTERM)
        return self._signals

    @property
    def _hosts_servers(self) -> bool:
        return self._rendezvous is not None and not self._place.rank and self._served.host == transport.host()

    def end(self, is_interrupted: bool = False) -> Run | None:
        """On rank 0 with local servers, wait for the run, and return it or raise its error. Otherwise return None."""
        if self._hosts_servers and self.joined is not None and self.joined.lifecycle is not None:
            self.joined.lifecycle.suspend_servers = functools.partial(
                server_daemon.send_signal, self._served, signals.SIGTERM
            )
        with self._signals:
            return self._wait(is_interrupted)

    def _wait(self, is_interrupted: bool) -> Run | None:
        if self._rendezvous is None or not self._hosts_servers:
            return None
        if is_interrupted:
            server_daemon.send_signal(self._served, signals.SIGINT)
            wait_for_exit(self._served.pid)
        elif not self._served.is_over:
            server_daemon.wait_for_outcome(self._served)
        self._rendezvous.publish(msgspec.structs.replace(self._served, is_over=True))
        return Run(self._served.folder)


def launch(ranks: RankInfo, request: LaunchRequest, find: Callable[[], Callable[[Any], Any]]) -> Run:
    """Train with the function that `find` returns. Rank 0 returns the finished run, and all other ranks exit."""
    member = ExternalRun(ranks, request)
    interrupts = Interrupts()
    if member.joined is not None:
        spec = member.joined.slot.spec
        with member.defer_sigterm(spec.to_job()):
            try:
                member.joined.run(find, interrupts, in_script=True)
            except (Suspended, Interrupted) as ended:
                member.end()  # The launcher may kill the servers once rank 0 has exited.
                if isinstance(ended, Interrupted) and spec.checkpoint:
                    raise Suspended(f"{ended.what}, and keeps its earlier checkpoint") from None
                raise
            run = member.end(interrupts.was_received)
    else:
        run = member.end()
    if interrupts.was_received:
        raise KeyboardInterrupt(*([f"the weights so far are in {run.folder}"] if run else []))
    if run is None:
        raise SystemExit(0)
    return run


def join(ranks: RankInfo, job: Job) -> Joined:
    """Make this script a worker. On leaving, rank 0 waits for the run to end."""
    job = jobs.job(job, seed=globals_transfer.seed(job.seed))
    member = ExternalRun(ranks, LaunchRequest(job, main_script(), sys.argv))
    if member.joined is None:
        raise SystemExit(0)  # The run finished before this process was restarted.
    member.defer_sigterm(member.joined.slot.spec.to_job())
    return begin(member.joined, is_guest=False, then=member.end)


def fit_job(job: Job, ranks: RankInfo) -> Job:
    """Set the job's worker count, or widen its range, to match the world size. Raises JobError if that cannot run.

    >>> fit_job(jobs.job(workers=4), RankInfo("srun", 0, 8, 0, 8, "node1")).workers
    8
    """
    if job.via == "shared" and ranks.local_world < ranks.world:
        what = f'via = "shared" with {ranks.world} workers on several hosts'
        raise JobError(what, 'they share no memory: set via = "servers"')
    workers = joined_ranks.count_workers(job, ranks)
    most = max(job.most_workers, workers) if job.most_workers else 0
    least = min(job.workers, workers) if job.most_workers else workers
    on_failure = "stop" if job.on_failure == "auto" and not ranks.restarts else job.on_failure  # no restarts
    if on_failure == "auto" and job.parallel.ranks > 1 and not any(job.saves):
        on_failure = "restart"  # The servers then hold the model, so that a restarted worker can continue.
    return jobs.job(
        job, workers=least, most_workers=most, on_failure=on_failure, listen=job.listen or f"{ranks.listens_on}:0"
    )
