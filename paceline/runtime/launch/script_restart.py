"""Run a joined worker's script again, so that it can enter a run that has resumed from a checkpoint."""

from __future__ import annotations

import atexit
import logging
import multiprocessing
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec

from paceline import job as jobs
from paceline.comm import transport
from paceline.errors import NoPlace
from paceline.exchange.client.reconnection import UNREACHABLE, Backoff, RankTaken, RestartRequired
from paceline.runtime.cluster import invitation, launcher_environment
from paceline.runtime.launch import joined_ranks
from paceline.runtime.launch.follower_processes import FollowerProcesses, follow_parent, runs_from_file
from paceline.runtime.launch.joined_worker import JoinedRank, Slot, acquire_slot

logger = logging.getLogger(__name__)

Result = TypeVar("Result")

REJOINING = "PACELINE_AGAIN"
"""Tells a restarted worker for how many seconds it may wait for the servers."""


class RestartableJoin:
    """Joins a run, and remembers how this process was started. `split` holds the worker's own `parallel` settings."""

    def __init__(self, where: str, rank: int, split: Mapping[str, Any]) -> None:
        wait_s = float(os.environ.pop(REJOINING, 0))
        self._environment, self._folder, self._pid = dict(os.environ), os.getcwd(), os.getpid()
        self._has_fixed_rank = rank >= 0
        self._invitation = ""
        """Stays empty in a follower that its leader starts and restarts."""
        self.joined = follow_parent() or self._join("" if wait_s else where, rank, split, wait_s)

    def _join(self, where: str, rank: int, split: Mapping[str, Any], wait_s: float) -> JoinedRank:
        self._invitation = invited = str(invitation.find(where))

        def acquire(_index: int = 0) -> Slot:
            slot = wait_for_slot(invited, rank, wait_s)
            return slot._replace(spec=msgspec.structs.replace(slot.spec, job=jobs.to_table(job))) if split else slot

        place = launcher_environment.find(os.environ)
        if split or place is not None:
            job = joined_ranks.with_own_split(_retry(lambda: joined_ranks.served_job(invited), wait_s), split)
        if place is None:
            self._environment.pop(invitation.VARIABLE, None)
            return joined_ranks.lead(acquire(), FollowerProcesses(invited, self._environment).start)
        host = transport.host() if place.local_world == place.world else place.host
        return joined_ranks.join_launched(invited, place, job, acquire, f"{host}:{place.port}:{place.run}")

    def restart_after(self, error: BaseException | None) -> None:
        """Replace this process with a new run of its command if `error` calls for that. Otherwise return."""
        if not isinstance(error, RestartRequired) or os.getpid() != self._pid or not self._invitation:
            return
        if isinstance(error, RankTaken) and self._has_fixed_rank:
            return  # It would evict its own replacement.
        logger.warning("%s; restarting this worker to rejoin the run", error.what)
        for child in multiprocessing.active_children():  # Loader processes would not notice an exec.
            child.terminate()
        sys.stdout.flush()
        job = self.joined.slot.spec.to_job()
        passed = {REJOINING: str(job.reconnect_s or job.start_s), invitation.VARIABLE: self._invitation}
        os.chdir(self._folder)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], self._environment | passed)

    def restart_at_exit(self) -> None:
        """Restart a script that dies of RestartRequired. Notebooks and programs that catch it are left alone."""
        if runs_from_file():
            atexit.register(lambda: self.restart_after(_uncaught_error()))


def wait_for_slot(invited: str, rank: int, wait_s: float) -> Slot:
    """Repeat the join handshake for up to `wait_s` seconds while the run is unreachable, full or restarting."""
    return _retry(lambda: acquire_slot(invited, rank), wait_s)


def _retry(request: Callable[[], Result], wait_s: float) -> Result:
    backoff = Backoff(wait_s)
    while True:
        try:
            return request()
        except (*UNREACHABLE, NoPlace):
            if not backoff.sleep():
                raise


def _uncaught_error() -> BaseException | None:
    """Return the exception that ended the main module. Test runners also set `sys.last_value`, to ones they caught."""
    trace = getattr(sys, "last_traceback", None)
    return sys.last_value if trace is not None and trace.tb_frame.f_back is None else None
