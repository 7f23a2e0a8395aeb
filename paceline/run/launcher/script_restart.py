"""Run a joined worker's script again, so that it can enter a run that has resumed from a checkpoint."""

import atexit
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import msgspec

from paceline import job as jobs
from paceline.client.join_handshake import request_slot
from paceline.client.reconnection import REFUSED_S, UNREACHABLE, Backoff, RankTaken, RestartRequired
from paceline.errors import (
    CheckpointUnusable,
    Interrupted,
    JobError,
    NoPlace,
    RunRestarting,
    ScriptError,
    Suspended,
    WayTooLarge,
    WrongWay,
)
from paceline.launching import detach
from paceline.launching.cluster import invitation, launcher_environment
from paceline.launching.machine_options import MachineOptions
from paceline.launching.processes.interpreter import REJOINING
from paceline.links import transport
from paceline.machines.joining.group import MachineGroup
from paceline.monitor.live.joined_status import joined_status
from paceline.protocol import messages as m
from paceline.protocol.lifecycle.state_machine import Event
from paceline.run.launcher import joined_ranks
from paceline.run.launcher.device_processes import DeviceProcess, run_devices
from paceline.run.launcher.follower_processes import FollowerProcesses, follow_parent, runs_from_file
from paceline.run.launcher.joined_machine import join_machine
from paceline.run.launcher.joined_worker import JoinedRank, MachinesRequired, Slot, acquire_slot
from paceline.run.launcher.mirror import Mirror
from paceline.utils import signals

logger = logging.getLogger(__name__)


class RestartableJoin:
    """Joins a run, and remembers how this process was started.

    Args:
        split: The worker's own `parallel` settings.
        origin: For a process of `paceline run`, the environment and working folder that it started with. It is the
            only process of any launcher that its environment names.
        is_quiet: Whether a launcher shows the run's status on the same terminal.
    """

    def __init__(
        self,
        where: str,
        rank: int,
        split: Mapping[str, Any],
        options: MachineOptions,
        mirror: str = "",
        origin: tuple[dict[str, str], str] | None = None,
        is_quiet: bool = False,
    ) -> None:
        self._options = options
        self._mirror = mirror
        self._is_quiet = is_quiet
        self._ignores_launcher = origin is not None
        self._ready = detach.ReadySignal()
        wait_s = float(os.environ.pop(REJOINING, 0))
        self._environment, self._folder = origin or (dict(os.environ), os.getcwd())
        self._pid = os.getpid()
        self._device_process = DeviceProcess.of_this_process()
        self._has_fixed_rank = rank >= 0
        self._invitation = ""
        """Stays empty in a follower that its leader starts and restarts."""
        self.joined = follow_parent() or self._join(where, rank, split, wait_s)
        self._ready.send()
        if isinstance(self.joined.group, MachineGroup) and runs_from_file():
            self.joined.group.before_exit = self.restart_after

    def _join(self, where: str, rank: int, split: Mapping[str, Any], wait_s: float) -> JoinedRank:
        self._invitation = invited = str(invitation.find() if wait_s else invitation.find_for_this_host(where))
        if not self._is_quiet:
            joined_status.begin()
        if self._device_process is not None:
            return self._join_as_device(self._device_process, wait_s)

        def acquire(_index: int = 0) -> Slot:
            slot = wait_for_slot(invited, rank, wait_s, job.parallel.ranks if split else 0)
            return slot._replace(spec=msgspec.structs.replace(slot.spec, job=jobs.to_table(job))) if split else slot

        place = None if self._ignores_launcher else launcher_environment.find(os.environ)
        if self._mirror and (place is None or not place.local_rank):
            _retry(Mirror(self._mirror, invitation.Invitation.read(invited)).start, wait_s)
        if split or place is not None or self._options != MachineOptions():
            job = _retry(lambda: joined_ranks.served_job(invited), wait_s)
            if job.machines > 1:
                return self._join_machine(rank, split, wait_s)
            if self._options != MachineOptions():
                what = "devices, memory or stage_folder for a run without `machines`, which would ignore them"
                raise JobError(what, "leave them out, or serve with --machines 2")
            job = joined_ranks.with_own_split(job, split)
        if place is None:
            self._environment.pop(invitation.VARIABLE, None)
            try:
                return joined_ranks.lead(acquire(), FollowerProcesses(invited, self._environment).start)
            except MachinesRequired:
                return self._join_machine(rank, split, wait_s)
            except RestartRequired as error:
                self._restart(error, max(wait_s, REFUSED_S))
        host = transport.host() if place.local_world == place.world else place.host
        return joined_ranks.join_launched(invited, place, job, acquire, f"{host}:{place.port}:{place.run}")

    def _join_machine(self, rank: int, split: Mapping[str, Any], wait_s: float) -> JoinedRank:
        """Join as one machine. Its arrival may itself restart the run, in which case it asks again."""
        if split or rank >= 0:
            what = f"{', '.join(split) or 'rank'} was given to one of several machines, which the server arranges"
            raise JobError(what, "leave it out, and give settings to `paceline serve`")
        if self._device_process is None and (count := self._options.devices or 1) > 1:
            self._offer_devices(count)

        def ask() -> m.Welcome:
            if self._device_process is not None:
                self._device_process.exit_if_leaving()
            link, welcome = request_slot(run.address, run.token)
            link.close()
            return welcome

        run = invitation.Invitation.read(self._invitation)
        backoff = None
        while True:
            welcome = _retry(ask, wait_s)
            self._ready.send()
            began_s = time.monotonic()
            try:
                return join_machine(self._invitation, welcome, self._options, self._device_process)
            except (RestartRequired, WayTooLarge, WrongWay, *UNREACHABLE):
                wait_s = welcome.job["start_s"]
                if time.monotonic() - began_s > REFUSED_S:  # A spare machine outlasts any number of restarts.
                    backoff = None
                if not (backoff := backoff or Backoff(wait_s)).sleep():
                    raise

    def _offer_devices(self, count: int) -> NoReturn:
        if not (runs_from_file() and signals.is_main_thread()):
            what = f"join() runs its script again for each of {count} devices, so it needs a script file's main thread"
            raise ScriptError(what, f"put the train function in a file: `paceline join FILE:train --devices {count}`")
        if (place := launcher_environment.find(os.environ)) is not None and place.local_world > 1:
            what = f"devices = {count} in each of the {place.local_world} processes of {place.launcher} on this host"
            raise JobError(what, "leave it out, or start one process on each host")
        logger.info("offering %d devices, each of which counts as one machine", count)
        self._ready.send()
        run_devices(count, self._rejoining_environment(REFUSED_S))

    def _join_as_device(self, process: DeviceProcess, wait_s: float) -> JoinedRank:
        try:
            return self._join_machine(-1, {}, wait_s)
        except NoPlace:
            if process.device.index:  # Device 0 gets a place first, so it knows whether the whole host was spare.
                os._exit(0)
            raise

    def _rejoining_environment(self, wait_s: float) -> dict[str, str]:
        return self._environment | {REJOINING: str(wait_s), invitation.VARIABLE: self._invitation}

    def restart_after(self, error: BaseException | None) -> None:
        """Replace this process with a new run of its command if `error` calls for that. Otherwise return."""
        if (reason := self._restart_reason(error)) is not None:
            job = self.joined.slot.spec.to_job()
            self._restart(reason, job.reconnect_s or job.start_s)

    def _restart_reason(self, error: BaseException | None) -> RestartRequired | None:
        lifecycle = self.joined.lifecycle
        if lifecycle is not None and lifecycle.decisions.rejoins and isinstance(error, Suspended | Interrupted):
            error = RestartRequired(f"machine {lifecycle.signalled_machine(Event.PEER_SIGTERM)} has left after SIGTERM")
        group = self.joined.group  # The script of the machine that ran out of memory has raised PyTorch's error.
        if error is not None and group is not None and isinstance(group.failure.error, WayTooLarge | WrongWay):
            error = RestartRequired(group.failure.error.what)
        if isinstance(error, CheckpointUnusable):
            error = RestartRequired(error.what)
        if not isinstance(error, RestartRequired) or os.getpid() != self._pid or not self._invitation:
            return None
        if isinstance(error, RankTaken) and self._has_fixed_rank:
            return None  # It would evict its own replacement.
        return error

    def _restart(self, error: RestartRequired, wait_s: float) -> NoReturn:
        subject = "the script" if joined_status.is_pooled else "this worker"
        logger.warning("restarting %s to rejoin the run: %s", subject, error.what)
        for child in multiprocessing.active_children():  # Loader processes would not notice an exec.
            child.terminate()
        sys.stdout.flush()
        os.chdir(self._folder)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], self._rejoining_environment(wait_s))

    def restart_at_exit(self) -> None:
        """Restart a script that dies of RestartRequired. Notebooks and programs that catch it are left alone."""
        if not runs_from_file():
            return
        print_error = sys.excepthook

        def print_unless_restarting(kind: type[BaseException], error: BaseException, trace: Any) -> None:
            # The fix in a restart's error would make the user start a second worker.
            if self._restart_reason(_uncaught_error()) is None:
                print_error(kind, error, trace)

        sys.excepthook = print_unless_restarting
        atexit.register(lambda: self.restart_after(_uncaught_error()))


def wait_for_slot(invited: str, rank: int, wait_s: float, processes: int = 0) -> Slot:
    """Repeat the join handshake for up to `wait_s` seconds while the run is unreachable, full or restarting."""
    return _retry(lambda: acquire_slot(invited, rank, processes=processes), wait_s)


def _retry[Result](request: Callable[[], Result], wait_s: float) -> Result:
    backoff = Backoff(wait_s)
    while True:
        try:
            return request()
        except (*UNREACHABLE, NoPlace) as error:
            if isinstance(error, RunRestarting) and wait_s < REFUSED_S:  # Even a first attempt waits for that.
                backoff = Backoff(wait_s := REFUSED_S)
            if not backoff.sleep():
                raise


def _uncaught_error() -> BaseException | None:
    """Return the exception that ended the main module. Test runners also set `sys.last_value`, to ones they caught."""
    trace = getattr(sys, "last_traceback", None)
    return sys.last_value if trace is not None and trace.tb_frame.f_back is None else None
