"""`paceline run --ddp`, and `paceline join` to such a run."""

import contextlib
import logging
import secrets
import signal
import socket
import time
from collections.abc import Callable, Sequence

from rich.console import Console

from paceline import job as jobs
from paceline.ddp import launch_commands
from paceline.ddp.agent import Agent
from paceline.ddp.hub import Hub
from paceline.errors import JobError, StopRequested
from paceline.job import Job
from paceline.launching import detach, stop_request
from paceline.launching.base_launcher import BaseLauncher, final_status
from paceline.launching.cluster import invitation
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.emulated_hosts import Hosts
from paceline.launching.machine_options import MachineOptions
from paceline.launching.program import command
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.project import offer
from paceline.launching.ssh.remote_hosts import RemoteHosts, check_places
from paceline.protocol.ddp.placement import Placement
from paceline.store.events.event_log import EventLog
from paceline.store.run import make_or_reopen
from paceline.utils.log import notice

logger = logging.getLogger(__name__)

OWN_CHECKPOINTS = (
    "the program saves and resumes its own checkpoints, as under torchrun; with --ddp, paceline saves none"
)


class DdpLauncher(BaseLauncher):
    """Opens a run with `ddp`, serves it, and runs this machine's ranks.

    Args:
        check: What the ranks do for `paceline check`, if the run is part of that.

    Raises:
        JobError, ScriptError: The run cannot start. No process has been started.
    """

    def __init__(
        self,
        job: Job,
        machine: MachineOptions,
        on_ready: Callable[[DdpLauncher], object],
        check: CheckPlan | None = None,
    ) -> None:
        super().__init__(job, on_ready, Console(stderr=True))
        _refuse_machine_options(machine)
        self._devices = machine.devices
        self._check = check
        self._named_workers = job.workers if job.names_workers else None
        self._command = launch_commands.read_command(job.command, self._named_workers)
        command.resolve(self._command.words)
        command.warn_of_other_python(self._command.words)
        self._remote = RemoteHosts(job)
        self._arrange(machine.devices, may_grow=self._uses_all_gpus)

    @property
    def _uses_all_gpus(self) -> bool:
        """A launcher's number of ranks on each machine applies to the hosts too."""
        return bool(self.job.hosts) and self._command.ranks_per_node is None

    def _arrange(self, devices: int | None, may_grow: bool = False) -> None:
        """Count the ranks, with `devices` of them here. With `may_grow`, the GPUs have yet to be counted."""
        job = self.job
        host_ranks = [self._command.ranks_per_node or copies for copies in self._remote.copies]
        started = launch_commands.local_ranks(self._command, devices) + sum(host_ranks)
        arrangement = launch_commands.arrange(
            self._command,
            workers=self._named_workers or ((self._command.ranks or started) if job.hosts else None),
            devices=devices,
            has_listen=bool(job.listen or job.hosts),
            max_restarts=job.max_restarts or None,
        )
        self.job = jobs.job(job, workers=arrangement.workers, max_restarts=arrangement.max_restarts)
        if job.hosts:
            check_places(self.job, started, may_grow)
        self._placement = Placement(self.job.workers, host_ranks)
        self._local_ranks = arrangement.local_ranks

    def run(self) -> None:
        """Return once all ranks have finished, or raise the run's error."""
        with self._remote:
            if self._uses_all_gpus:
                self._arrange(self._remote.use_gpus(self._devices, self._named_workers or self._command.ranks))
            self._agent = Agent(self.job, self._command, self._local_ranks, is_first=True)
            self._agent.check = self._check
            self._run()

    def _run(self) -> None:
        job = self.job
        began_s = time.monotonic()
        project = offer.prepare(job, None)
        # The ranks slow their own links down, so the listener needs no emulated host.
        hosts = Hosts(jobs.job(job, listen=job.listen or invitation.LISTEN, network=""))
        with (
            hosts.listeners() as ([listener], [address]),
            make_or_reopen(job, None) as (self.folder, _),
            stop_request.accepting(self.folder),
        ):
            self._open(project)
            error: BaseException | None = None
            try:
                self._serve(listener, address)
            except BaseException as raised:
                error = raised
                raise
            finally:
                self._withdraw_invitation()
                self._log_end(final_status(error), error, began_s)
                self._log.close()

    def _serve(self, listener: socket.socket, address: str) -> None:
        token = secrets.token_bytes(32)
        invited = invitation.create(self.job, listener, address, token)
        with (
            contextlib.closing(EventLog(self.folder / "events" / "server-0.jsonl")) as log,
            contextlib.closing(
                Hub(self.job, self.folder, listener, token, self._agent.state, self._placement, log)
            ) as hub,
        ):
            hub.start()
            self._invite(invited)
            self.on_ready(self)
            logger.info(OWN_CHECKPOINTS)

            own = Invitation(address, token)
            self._remote.start(self.folder, own, invited)

            def meanwhile() -> None:
                if stop_request.is_made(self.folder):
                    hub.stop(StopRequested("the run was stopped by `paceline stop`"), signal.SIGINT)
                has_started = self._agent.state.attempt >= 0
                if (error := self._remote.poll(is_open=True, has_trained=has_started)) is not None:
                    hub.stop(error, signal.SIGTERM)

            self._agent.run(own, self.folder / "log", meanwhile)
        if self.job.workers > 1 and not hub.has_carried_ranks:
            notice(
                "the program has not called init_process_group, so its copies did not train together. Turn on its "
                "distributed mode (on CPUs, Trainer needs use_cpu=True), or run it with --machines in place of --ddp"
            )


def join_ddp(
    job: Job, invited: Invitation, own_command: Sequence[str], machine: MachineOptions, host_number: int
) -> None:
    """Run this machine's ranks until the run ends. Raises its error, or PacelineError if they cannot start.

    Args:
        host_number: This machine's position in `--hosts`, from 1, or 0 if the user has started this join.
    """
    _refuse_machine_options(machine)
    rank_command = launch_commands.read_command(own_command or job.command, job.workers)
    command.check_joined(rank_command.words, typed=own_command or job.command, is_own=bool(own_command))
    command.warn_of_other_python(rank_command.words)
    ranks = launch_commands.local_ranks(rank_command, machine.devices)
    logger.info("running `%s`", command.shown(own_command or job.command))
    logger.info(OWN_CHECKPOINTS)
    ready = detach.ReadySignal()
    agent = Agent(job, rank_command, ranks, is_first=False, host_number=host_number)
    agent.run(invited, logs=None, meanwhile=lambda: ready.send() if agent.is_admitted else None)
    logger.info("the program has finished on all %d ranks", job.workers)


def _refuse_machine_options(machine: MachineOptions) -> None:
    if machine.memory_bytes or machine.stage_folder:
        raise JobError("--memory or --stage-folder for a run with --ddp", "leave it out")
