"""Open a run on this host, and drive `protocol/lifecycle/supervision.py` until its processes have ended."""

import contextlib
import functools
import os
import secrets
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, cast

from rich.console import Console

from paceline import job as jobs
from paceline.config.cpu_count import cores
from paceline.errors import (
    CheckFailed,
    CheckpointUnusable,
    Interrupted,
    JobError,
    PacelineError,
    Suspended,
    TooFewMachines,
)
from paceline.job import Job
from paceline.launching import stop_request
from paceline.launching.base_launcher import BaseLauncher, final_status
from paceline.launching.cluster import credentials, invitation, requeue
from paceline.launching.emulated_hosts import hosts_of
from paceline.launching.processes.exit_codes import use_exit_codes
from paceline.launching.processes.fork_client import ensure_fork_server
from paceline.launching.processes.spec import ProcessSpec, needs_torch_at_start
from paceline.launching.project import offer
from paceline.launching.script.loading import Script
from paceline.launching.socket_folder import socket_folder
from paceline.links import transport
from paceline.monitor.live.best_effort_stderr import BestEffortStderr
from paceline.monitor.live.machines_progress import MachinesProgress
from paceline.monitor.live.progress import Progress
from paceline.monitor.trackers.process import tracking
from paceline.protocol.lifecycle.state_machine import SAVING, SKIP_HINT, Event
from paceline.protocol.lifecycle.supervision import CloseListeners, Settings, Supervision
from paceline.protocol.membership.admission import Admission
from paceline.protocol.status import Status
from paceline.run.launcher import modes, server_recovery
from paceline.run.launcher.children import Children
from paceline.run.launcher.failure_report import LINK_ERRORS, add_recovery_hint, run_error
from paceline.run.launcher.local_programs import LocalPrograms
from paceline.simulate.prediction import prediction_log
from paceline.store.checkpoints import checkpoint_folder, failed_checks
from paceline.store.events.cpu_steal import StealCounter
from paceline.store.events.logged_status import has_ended_early
from paceline.store.events.restarts import forget_handover, read_handover
from paceline.store.events.summary import write_metrics
from paceline.store.run import Run
from paceline.utils import signals

MAX_WORKERS_PER_CORE = 8
"""More workers cause a warning, because the job was probably meant for several hosts."""

MAX_PROCESSES = 1024


def check_process_count(workers: int, servers: int, ranks: int = 1) -> None:
    if workers * ranks + servers > MAX_PROCESSES:
        count = f"{workers} of {ranks} ranks each" if ranks > 1 else workers
        what = f"workers = {count} and servers = {servers} exceed the limit of {MAX_PROCESSES} in total on one host"
        raise JobError(what, "use fewer, add hosts with `paceline serve`, or try `paceline simulate`")


def refuse_command(job: Job, resume: object) -> None:
    """Raise JobError for a job that only `paceline run` can start."""
    if job.command:
        fix = f"continue it with `paceline run --resume {resume}`" if resume else "start it with `paceline run`"
        raise JobError("this job has a command instead of a train function", fix)


def check_range_of_machines(job: Job, local_workers: int) -> None:
    """Raise JobError if the machines of a range could not come and go."""
    if not job.has_elastic_machines:
        return
    what = f"machines = {job.fewest_machines}:{job.machines}"
    if local_workers:
        fix = f"use `paceline run` or `paceline serve`, which machines can join, or set machines = {job.machines}"
        raise JobError(f"{what} in a run that launches all its machines itself", fix)
    if not any(job.saves):
        fix = 'the machines change through a checkpoint, so set save_every, as in "auto", or give one number'
        raise JobError(f"{what} with save_every = {job.save_every!r}", fix)


class Launcher(BaseLauncher):
    """Supervises a run's servers and `local_workers` workers, by default all of the job's. `on_ready` is called once
    the processes have started and the `invitation`, if any, exists. A resumed run keeps its invitation, unless
    `new_invitation` is set or a cluster launcher, which distributes the `token` itself, started it. The `programs` of
    `paceline run` join as another machine's would. With the `earlier` credentials of another run, that run's
    invitation leads to this one."""

    def __init__(
        self,
        job: Job,
        script: Script,
        argv: list[str],
        progress: bool,
        local_workers: int | None = None,
        wait_s: float | None = None,
        on_ready: Callable[[Launcher], object] = lambda _: None,
        resume: Path | None = None,
        token: bytes | None = None,
        new_invitation: bool = False,
        attempt: requeue.Attempt | None = None,
        programs: LocalPrograms | None = None,
        earlier: credentials.Credentials | None = None,
    ) -> None:
        self._stderr = BestEffortStderr()
        super().__init__(job, on_ready, Console(file=cast(IO[str], self._stderr), quiet=not progress))
        if programs is None:
            refuse_command(job, resume)
        if job.ddp:
            raise JobError("only `paceline run` can start a job with ddp", "compare its result with torchrun's instead")
        modes.check(job, resume)
        self.programs = programs
        self._attempt = attempt or requeue.identify(job, os.environ)
        self._resume = resume
        self.script = script
        self.argv = argv
        self._local_workers = job.workers if local_workers is None else local_workers
        check_range_of_machines(job, self._local_workers)
        check_process_count(self._local_workers, job.shards, job.parallel.ranks)
        wait_s = job.start_s if wait_s is None else wait_s
        requested = 0 if programs is None else 1 if job.machines > 1 else programs.count
        self._admission = Admission(self._local_workers, job.max_workers, wait_s, requested)
        self.events: signals.EventQueue[Event] = signals.EventQueue()
        """Signals and requests to stop. Any thread may add to them."""
        self._keeps_credentials = job.is_open and token is None
        if earlier is None and resume and self._keeps_credentials and not new_invitation:
            earlier = credentials.load(resume)
        self._earlier = earlier
        self._token = self._earlier.token if self._earlier else token or secrets.token_bytes(32)
        self._shown: Status | None = None

    def run(self) -> Run:
        """Return the finished run, or raise its error."""
        try:
            with self._stderr.without_blocking(), self._sigterm() if any(self.job.saves) else contextlib.nullcontext():
                return self._run()
        except Suspended, Interrupted:
            use_exit_codes()
            raise

    def _run(self) -> Run:
        began_s = time.monotonic()
        stolen = StealCounter()
        is_served = not self._local_workers
        project = offer.prepare(self.job, self._resume)
        with (
            hosts_of(self.job, self.say) as self._hosts,
            self._hosts.listeners(self._earlier) as (listeners, addresses),
            socket_folder() if self.job.parallel.ranks > 1 else contextlib.nullcontext() as self._rank_sockets,
            requeue.open_folder(self.job, self._resume, self._attempt, is_served) as (self.folder, checkpoint),
            stop_request.accepting(self.folder),
            tracking(self.job.log_with, self.folder / "job.toml"),
        ):
            folder = self.folder
            self._addresses = addresses
            self._sockets = listeners
            if needs_torch_at_start(self.job):
                ensure_fork_server()
            forget_handover(folder)  # A launcher that was killed has left its own.
            self._open(project)
            if self.job.network:
                way = "interfaces" if self._hosts.places else "connections"
                self._log.write("hosts", network=f"{self.job.network}, by {way}")
                self._log.flush()
            status = "failed"
            error = None
            display = MachinesProgress if self.job.is_pooled else Progress
            self._progress = display(folder, self._console, self._stderr.catch_up)
            self._supervision = Supervision(settings_of(self.job), int(Path(checkpoint).name) if checkpoint else -1)
            self._children = Children(
                self.job, self._common_spec(), listeners, self._hosts.of, self._supervision, self._progress, self._log
            )
            try:
                with self._progress, self._sigterm(), self.events.polling(signals.SIGINT, Event.CTRL_C):
                    self._supervise(checkpoint)
                self._handle_events()
                error = self._outcome()
                status = final_status(error)
            except KeyboardInterrupt as interrupted:
                status = "interrupted"
                error = interrupted
            finally:
                self._withdraw_invitation()
                self._children.stop()
                if self.programs is not None:
                    self.programs.close()
                failed_checks.remove_suspects(folder)  # A signal may have come before `_restart`.
                is_complete = status == "ok" and not has_ended_early(folder)
                if not is_complete:
                    server_recovery.bring_back_checkpoints(folder)
                forget_handover(folder)
                if is_complete or not checkpoint_folder.any_saved(folder):
                    (folder / credentials.FILE).unlink(missing_ok=True)
                if error is not None:
                    add_recovery_hint(error, folder)
                self._log_end(status, error, began_s, stolen=stolen.share())
                prediction_log.log_prediction(self.job, folder, self._log)
                self._log.close()
                prediction_log.append_to_history(folder, self.job, write_metrics(folder))
            if error is not None:
                raise error
        return Run(folder)

    @property
    def is_ending(self) -> bool:
        """Whether Ctrl-C or SIGTERM has begun to end the run. Any thread may ask."""
        if self._shown is None:
            return False
        lifecycle = self._supervision.lifecycle
        return lifecycle.is_suspending or lifecycle.cause in (Event.CTRL_C, Event.SIGTERM)

    def _invite(self, invited: invitation.Invitation) -> None:
        """Also keep the credentials, so that the invitation outlasts a resume."""
        identity = transport.identity_of(self._sockets[0])
        current = credentials.Credentials(self._addresses[0], self._token, identity, invited.address)
        if self._keeps_credentials:
            credentials.save(self.folder, current)
        has_moved = self._earlier is not None and not current.is_reached_with(self._earlier)
        if has_moved and not invitation.starts_all_machines(self.job):
            self.say(f"the run has a new address, so joining needs the output of `paceline invite {self.folder}`")
        super()._invite(invited)

    def _sigterm(self) -> contextlib.AbstractContextManager[None]:
        return self.events.polling(signals.SIGTERM, Event.SIGTERM, may_interrupt=not any(self.job.saves))

    def _common_spec(self) -> ProcessSpec:
        return ProcessSpec(
            role="server",
            index=0,
            incarnation=0,
            job=jobs.to_table(self._hosts.job),
            addresses=self._addresses,
            token=self._token,
            folder=str(self.folder),
            threads=1,
            script=self.script,
            argv=[os.fsencode(word) for word in self.argv],
            sys_path=self.script.search_path(sys.path),
            cwd=os.getcwd(),
            admission=self._admission,
            saves=any(self.job.saves),
            leader=str(self._rank_sockets or ""),
        )

    def _supervise(self, checkpoint: str) -> None:
        with contextlib.suppress(signals.Blocked, _StoppedWhileStarting):
            self._start(checkpoint)
        while True:
            with contextlib.suppress(signals.Blocked):  # The next poll answers the signal.
                if not (self._children.alive or self._restart()):
                    break
                self._poll()
        if self.programs is not None:
            self._await_programs()

    def _poll(self) -> None:
        if stop_request.is_made(self.folder):
            self.events.put(Event.STOP_COMMAND)
        self._children.poll(self._handle_events, self._poll_programs())

    def _poll_programs(self) -> dict[str, Sequence[str]]:
        """Stop the run if a local program has failed. Return the programs' progress bars."""
        if self.programs is None or self.programs.copies is None:
            return {}
        may_start = self._supervision.is_running and bool(self._children.alive)
        if (error := self.programs.poll(may_start, self._supervision.has_begun)) is not None:
            self._handle_events()  # Signals come first, because they explain exits.
            self._children.carry_out(self._supervision.on_program_failed(error, time.monotonic()))
        return self.programs.unfinished

    def _await_programs(self) -> None:
        """Let the programs end after the servers."""
        assert self.programs is not None
        supervision = self._supervision
        has_failed = self._children_error() is not None
        self._children.carry_out([CloseListeners()])
        while supervision.lifecycle.state != "ended":
            with contextlib.suppress(signals.Blocked):
                if not self.programs.are_awaited(supervision.is_running and not has_failed):
                    return
                self._poll()

    def _start(self, checkpoint: str) -> None:
        def meanwhile() -> None:
            self._progress.update()
            self._handle_events()
            if self._supervision.lifecycle.state != "running":
                raise _StoppedWhileStarting

        invited = invitation.create(self.job, self._sockets[0], self._addresses[0], self._token)
        if self.programs is not None:  # They import their libraries while the servers start.
            own = str(invitation.Invitation(self._addresses[0], self._token))
            host_of = functools.partial(self._hosts.of, "worker")
            self.programs.start(self._hosts.job, own, self.folder, self._progress, host_of)
        self._children.wait_for_fork_servers(meanwhile)
        if self._local_workers > MAX_WORKERS_PER_CORE * cores():
            text = f"{self._local_workers} workers share {cores()} cores here; `paceline simulate` starts no processes"
            self._progress.print_line("launcher", text)
        self._children.start(checkpoint)  # It may close this process's copies of the listeners.
        if self.job.is_open:
            self._invite(invited)
        self.on_ready(self)

    def _handle_events(self) -> None:
        supervision = self._supervision
        while (event := self.events.get()) is not None:
            self._children.carry_out(supervision.on_event(event, time.monotonic()))
        if (status := supervision.status) is not None and status != self._shown:
            self._show(status)
            if supervision.lifecycle.state == "saving":
                self.say(SAVING + SKIP_HINT * (supervision.lifecycle.cause is Event.CTRL_C))
            elif supervision.lifecycle.state == "running":
                self._progress.print_line("launcher", "SIGTERM: saving a checkpoint and stopping")

    def _show(self, status: Status) -> None:
        self._shown = status
        self._log.write("status", state=status.state, detail=status.detail)

    def _restart(self) -> bool:
        """Restart all processes from the last checkpoint if a server failed. Return whether they were restarted."""
        self._handle_events()
        lost = self._children_error()
        has_check_failed = isinstance(lost, CheckFailed)
        has_verdict = failed_checks.remove_suspects(self.folder, has_check_failed)
        if lost is None or not self._supervision.wants_restart(lost):
            return False
        if has_check_failed and not has_verdict:  # The disk is full, so the machines would take the same way again.
            return False
        if isinstance(lost, TooFewMachines):
            if not read_handover(self.folder).must_grow:  # The disk is full, so the same group would form again.
                return False
            server_recovery.bring_back_checkpoints(self.folder)
        if not self._supervision.restart(server_recovery.restart_point(self.folder), lost):
            self._progress.restart(f"{lost.what}; giving up after repeated restarts from the same checkpoint")
            return False
        if isinstance(lost, CheckpointUnusable):
            checkpoint_folder.set_all_aside(self.folder)
        checkpoint, how = server_recovery.rewind(self.folder, self.job, is_served=not self._local_workers)
        self._log.write("again", lost=lost.what, how=how, type=type(lost).__name__)
        self._log.flush()  # The new processes count the restarts.
        self._show(Status("restarting", how))
        self._progress.restart(f"{lost.what}; restarting {how}")
        self._children.start(checkpoint)
        return True

    def _outcome(self) -> PacelineError | KeyboardInterrupt | None:
        """Return what the run raises, once its processes have ended."""
        error = self._supervision.outcome(self._children_error(), checkpoint_folder.any_saved(self.folder))
        copies = None if self.programs is None else self.programs.copies
        if copies is not None and error is copies.error and type(error).__name__ in LINK_ERRORS:
            # This copy has found the run already failed, and has exited before the processes that know why.
            return run_error(self.job, self.folder, self._children.ended, self._supervision.has_begun) or error
        return error

    def _children_error(self) -> PacelineError | None:
        if self._supervision.lifecycle.cause is not None:  # The signal decides the outcome.
            return None
        return run_error(self.job, self.folder, self._children.ended, self._supervision.has_begun)


class _StoppedWhileStarting(Exception):
    """Ends the wait for the fork servers."""


def settings_of(job: Job) -> Settings:
    """Return the settings of a job that its supervision depends on."""
    return Settings(
        saves=any(job.saves),
        is_open=job.is_open,
        replaces_workers=job.when_lost == "restart",
        restarts_servers=job.restarts_servers,
        stop_s=job.stop_s,
        is_colocated=job.servers.placement == "colocated",
        is_split=job.parallel.ranks > 1,
        restarts_for_memory=job.restarts_for_memory,
    )
