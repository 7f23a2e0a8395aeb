"""Start a run's processes on this host, supervise them and restart them after failures."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, cast

import msgspec
from rich.console import Console

from paceline import job as jobs
from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.cpu_steal import StealCounter
from paceline.artifacts.events.event_log import EventLog
from paceline.artifacts.events.reader import last
from paceline.artifacts.live.best_effort_stderr import BestEffortStderr
from paceline.artifacts.live.progress import Progress
from paceline.artifacts.report.summary import write_metrics
from paceline.artifacts.report.summary_tables import print_text
from paceline.artifacts.run import Run
from paceline.artifacts.trackers.process import tracking
from paceline.comm import transport
from paceline.config.cpu_count import cores
from paceline.errors import Interrupted, JobError, PacelineError, ServerLost, Suspended
from paceline.exchange.client.interrupts import SAVING
from paceline.job import Job
from paceline.protocol.membership.admission import Admission
from paceline.runtime.cluster import credentials, invitation, requeue
from paceline.runtime.launch import stop_request
from paceline.runtime.launch.emulated_hosts import hosts_of
from paceline.runtime.launch.failure_report import add_recovery_hint, run_error
from paceline.runtime.launch.interruption import DeferredSignals, Interruption
from paceline.runtime.launch.server_recovery import ServerRecovery
from paceline.runtime.launch.socket_folder import socket_folder
from paceline.runtime.process import control_socket
from paceline.runtime.process.fork_client import ForkServer, ensure_fork_server
from paceline.runtime.process.preemption import use_exit_codes
from paceline.runtime.process.setup import on_sigterm
from paceline.runtime.process.spec import ProcessSpec
from paceline.runtime.process.supervisor import Process, Supervisor
from paceline.runtime.script.loading import Script
from paceline.runtime.script.static_analysis import leading_imports
from paceline.simulate.prediction import prediction_log

GRACE_S = 5.0
"""The time that the remaining processes get to exit after a server or the last worker exits."""

MAX_WORKERS_PER_CORE = 8
"""More workers cause a warning, because the job was probably meant for several hosts."""

STATUS: dict[type, str] = {Suspended: "suspended", Interrupted: "interrupted"}

MAX_RESTARTS = 3
MAX_PROCESSES = 1024


def check_process_count(workers: int, servers: int, ranks: int = 1) -> None:
    if workers * ranks + servers > MAX_PROCESSES:
        count = f"{workers} of {ranks} ranks each" if ranks > 1 else workers
        what = f"workers = {count} and servers = {servers} exceed the limit of {MAX_PROCESSES} in total on one host"
        raise JobError(what, "use fewer, add hosts with `paceline serve`, or try `paceline simulate`")


class Launcher:
    """Supervises a run's servers and `local_workers` workers, by default all of the job's. `on_ready` is called once
    the processes have started and the `invitation`, if any, exists. A resumed run keeps its invitation, unless
    `new_invitation` is set or a cluster launcher, which distributes the `token` itself, started it."""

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
    ) -> None:
        self.job = job
        self._attempt = attempt or requeue.identify(job, os.environ)
        self._resume = resume
        self.script = script
        self.argv = argv
        self.folder = Path()
        self.invitation = ""
        self._local_workers = job.workers if local_workers is None else local_workers
        check_process_count(self._local_workers, job.shards, job.parallel.ranks)
        self._admission = Admission(self._local_workers, job.max_workers, job.start_s if wait_s is None else wait_s)
        self.on_ready = on_ready
        self._stop_requested = threading.Event()
        self._keeps_credentials = job.is_open and token is None
        self._earlier = credentials.load(resume) if resume and self._keeps_credentials and not new_invitation else None
        self._token = self._earlier.token if self._earlier else token or secrets.token_bytes(32)
        self._stderr = BestEffortStderr()
        self._console = Console(file=cast(IO[str], self._stderr), quiet=not progress)
        self._deadline_s: float | None = None
        self._is_interrupted = self._is_preempted = self._is_suspending = False

    def run(self) -> Run:
        """Return the finished run, or raise its error."""
        try:
            with self._stderr.without_blocking(), on_sigterm(self._on_sigterm if any(self.job.saves) else None):
                return self._run()
        except (Suspended, Interrupted):
            use_exit_codes()
            raise

    def _run(self) -> Run:
        began_s, stolen, is_served = time.monotonic(), StealCounter(), not self._local_workers
        with (
            hosts_of(self.job, self.say) as self._hosts,
            self._hosts.listeners(self._earlier) as (listeners, addresses),
            socket_folder() if self.job.parallel.ranks > 1 else contextlib.nullcontext() as self._rank_sockets,
            requeue.open_folder(self.job, self._resume, self._attempt, is_served) as (self.folder, checkpoint),
            stop_request.accepting(self.folder),
            tracking(self.job.log_with, self.folder / "job.toml"),
        ):
            folder, self._addresses, self._sockets = self.folder, addresses, listeners
            self._recovery = ServerRecovery(folder, checkpoint, is_served)
            ensure_fork_server()
            self._log = EventLog(folder / "events" / "launcher.jsonl")
            self._log.write("job", **jobs.to_table(self.job))
            if self.job.network:
                way = "interfaces" if self._hosts.places else "connections"
                self._log.write("hosts", network=f"{self.job.network}, by {way}")
            status, error = "failed", None
            self._progress = Progress(folder, self._console, self._stderr.catch_up)
            self._processes = Supervisor(self._progress.print_lines)
            try:
                with self._progress, on_sigterm(self._on_sigterm), DeferredSignals() as self._signals:
                    try:
                        invited = invitation.create(self.job, listeners[0], addresses[0], self._token)
                        self._start()  # It may close this process's copies of the listeners.
                        self._invite(invited)
                        self._supervise()
                    except (KeyboardInterrupt, Interrupted):
                        self._interrupt(self._is_preempted and not any(self.job.saves))
                        raise
                error = self._outcome()
                status = STATUS.get(type(error), "failed") if error else "ok"
            except (KeyboardInterrupt, Interrupted) as signalled:
                status, error = "interrupted", signalled  # type: ignore[assignment]
            finally:
                (folder / invitation.FILE).unlink(missing_ok=True)
                self._processes.stop()
                if status == "ok" or not checkpoint_folder.any_saved(folder):
                    (folder / credentials.FILE).unlink(missing_ok=True)
                if error is not None:
                    add_recovery_hint(error, folder)
                seconds = round(time.monotonic() - began_s, 3)
                text = None if error is None else str(error)
                kind = type(error).__name__
                self._log.write("end", status=status, seconds=seconds, stolen=stolen.share(), error=text, type=kind)
                prediction_log.log_prediction(self.job, folder, self._log)
                self._log.close()
                prediction_log.append_to_history(folder, self.job, write_metrics(folder))
            if error is not None:
                raise error
        return Run(folder)

    def stop(self) -> None:
        """Stop the run from another thread, as Ctrl-C would."""
        self._stop_requested.set()

    def suspend(self) -> None:
        """Save a checkpoint and stop the run from another thread, as SIGTERM would."""
        self._is_preempted = True

    def say(self, text: str) -> None:
        """Print a message above the progress display."""
        print_text(self._console, text)

    def _invite(self, invited: invitation.Invitation) -> None:
        if self.job.is_open:
            identity = transport.identity_of(self._sockets[0])
            current = credentials.Credentials(self._addresses[0], self._token, identity, invited.address)
            if self._keeps_credentials:
                credentials.save(self.folder, current)
            if self._earlier is not None and not current.is_reached_with(self._earlier):
                self.say(f"the run has a new address, so workers need the output of `paceline invite {self.folder}`")
            invitation.save(self.folder, invited)
            self.invitation = str(invited)
        self.on_ready(self)

    def _start_fork_servers(self) -> dict[str, list[ForkServer]]:
        """Return each role's fork servers, best first. Workers prefer one that has imported the script's libraries."""
        if (base := ensure_fork_server()) is None:
            return {"worker": [], "server": []}
        base.wait(self._poll_while_starting)
        if not self._local_workers:
            return {"worker": [], "server": [base]}
        search = self.script.search_path(sys.path)
        imports = leading_imports(self.script.file, search)
        if self.job.parallel.ranks > 1:
            imports = [*imports, "import paceline.runtime.process.split_worker_parts"]
        workers = [base.with_imports(imports, search), base] if imports else [base]
        return {"worker": workers, "server": [base]}

    def _poll_while_starting(self) -> None:
        self._progress.update()
        self._signals.raise_pending()

    def _start(self) -> None:
        self._fork_servers = self._start_fork_servers()
        if self._local_workers > MAX_WORKERS_PER_CORE * cores():
            text = f"{self._local_workers} workers share {cores()} cores here; `paceline simulate` starts no processes"
            self._progress.print_line("launcher", text)
        self._spawn_all()

    def _spawn_all(self) -> None:
        for index, sock in enumerate(self._sockets):
            self._spawn("worker" if self._colocated else "server", index, 0, sock)
        if not self._recovers:
            self._close_listeners()
        for rank in range(0 if self._colocated else self._local_workers):
            self._spawn("worker", rank, 0)

    def _close_listeners(self) -> None:
        for sock in self._sockets:
            sock.close()

    @property
    def _recovers(self) -> bool:
        """Whether a server failure restarts the run from its last checkpoint."""
        return self.job.restarts_servers and not (self._is_interrupted or self._is_preempted)

    @property
    def _leaders(self) -> list[Process]:
        """The running servers and workers, without the followers of multi-rank workers."""
        return [process for process in self._processes.alive if process.leader is None]

    @property
    def _colocated(self) -> bool:
        return self.job.servers.placement == "colocated"

    def _spawn(self, role: Any, index: int, incarnation: int, listener: socket.socket | None = None) -> Process:
        ranks = self.job.parallel.ranks if role == "worker" else 1
        threads = self.job.threads or (max(1, cores() // (self.job.workers * ranks)) if role == "worker" else 1)
        for server in self._fork_servers[role][:1]:
            server.wait(self._poll_while_starting)
        spec = ProcessSpec(
            role=role,
            index=index,
            incarnation=incarnation,
            job=jobs.to_table(self._hosts.job),
            host=self._hosts.of(role, index),
            addresses=self._addresses,
            token=self._token,
            folder=str(self.folder),
            threads=threads,
            script=self.script,
            argv=[os.fsencode(word) for word in self.argv],
            sys_path=self.script.search_path(sys.path),
            cwd=os.getcwd(),
            admission=self._admission,
            checkpoint="" if incarnation else self._recovery.checkpoint,
            identity=transport.identity_of(listener) if listener is not None else None,
            leader=f"unix:{self._rank_sockets}/{secrets.token_hex(4)}" if ranks > 1 else "",
        )
        leader = self._start_process(spec, [listener.fileno()] if listener is not None else [])
        for rank in range(1, ranks):
            self._start_process(msgspec.structs.replace(spec, rank=rank, identity=None), []).leader = leader
        return leader

    def _start_process(self, spec: ProcessSpec, files: list[int]) -> Process:
        process = self._processes.start(spec, self._fork_servers[spec.role], files)
        self._log.write("spawn", name=process.name, pid=process.child.pid)
        self._log.flush()
        return process

    def _supervise(self) -> None:
        while self._processes.alive or self._recover():
            self._poll()
            self._suspend_if_preempted()
            if self._stop_requested.is_set():
                raise Interrupted("the run was stopped on the server")
            stop_request.raise_if_made(self.folder)

    def _recover(self) -> bool:
        """Restart all processes from the last checkpoint if a server failed. Return whether they were restarted."""
        lost = run_error(self.job, self.folder, self._processes.ended) if self._recovers else None
        if not isinstance(lost, ServerLost):
            return False
        if (how := self._recovery.rewind(self.job)) is None:
            self._progress.restart(f"{lost.what}; giving up after repeated restarts from the same checkpoint")
            return False
        self._log.write("again", lost=lost.what, how=how)
        self._progress.restart(f"{lost.what}; restarting {how}")
        self._processes, self._deadline_s = Supervisor(self._progress.print_lines), None
        self._spawn_all()
        return True

    def _poll(self) -> None:
        """Handle output and exits, stop processes that outlive the shutdown deadline, and raise a deferred signal."""
        for process in self._processes.poll(0.1):
            self._on_exit(process)
        self._progress.update({process.name: process.unfinished for process in self._leaders})
        self._log.flush()
        if self._deadline_s is not None and time.monotonic() > self._deadline_s:
            self._processes.stop(grace_s=0.5)
        self._signals.raise_pending()

    def _on_sigterm(self) -> None:
        self._is_preempted = True
        if not any(self.job.saves) or self._is_interrupted:
            raise Interrupted("the run was ended by SIGTERM")

    def _suspend_if_preempted(self) -> None:
        """Ask the run to checkpoint and stop once any process has received SIGTERM. The request is repeated during
        start-up, when the coordinator may not be listening yet."""
        self._is_preempted |= any(control_socket.PREEMPTED in process.reported for process in self._processes.alive)
        if not self._is_preempted or self._is_suspending:
            return
        self._is_suspending = self._has_begun()
        if self._is_suspending:
            self._progress.print_line("launcher", "SIGTERM: saving a checkpoint and stopping")
        for process in self._leaders:
            process.send(control_socket.SUSPEND)

    def _outcome(self) -> PacelineError | None:
        """Return the run's error. A run that SIGTERM caught while it was not training can still be resumed."""
        error = run_error(self.job, self.folder, self._processes.ended)
        if error is not None and self._is_preempted and not self._has_begun():
            error = Interrupted("the run was ended by SIGTERM before training began")
        if isinstance(error, Interrupted) and checkpoint_folder.any_saved(self.folder):
            return Suspended(f"{error.what}, and keeps its earlier checkpoint")
        return error

    def _interrupt(self, is_sigterm: bool) -> None:
        """Save a checkpoint if the run has them, and then the weights. A further signal skips the current step."""
        interruption = Interruption(self._processes, self.folder, self._poll)
        if any(self.job.saves) and self._has_begun():
            self.say(SAVING)
            interruption.save_checkpoint()
        self._is_interrupted = True
        if is_sigterm:
            interruption.limit(self.job.stop_s)
        interruption.interrupt_scripts(self.job.is_open)
        interruption.wait_for_exit(lambda: self._deadline_s is not None or self.job.is_open)

    def _on_exit(self, process: Process) -> None:
        self._log.write("exit", name=process.name, code=process.code)
        spec = process.spec
        if spec.role == "worker" and process.died and self._deadline_s is None:
            is_ending = self._is_interrupted or self._signals.is_pending
            if self.job.when_lost == "restart" and spec.incarnation < MAX_RESTARTS and not is_ending:
                self._spawn("worker", spec.index, spec.incarnation + 1)
                return
            if control_socket.CONNECTED not in process.reported or (
                self.job.when_lost == "restart" and not self._has_begun()
            ):
                self._deadline_s = time.monotonic()  # The coordinator cannot detect this failure.
        if spec.leader and process.code and control_socket.CONNECTED not in process.reported:
            self._deadline_s = self._deadline_s or time.monotonic()  # Its ranks could not form their mesh.
        workers_left = any(p.spec.role == "worker" for p in self._leaders)
        essential = spec.role == "server" or self._colocated
        if spec.role == "server" and process.code == 0:
            self._close_listeners()
        if self._deadline_s is None and (essential or not (workers_left or self.job.is_open)):
            will_restart = spec.role == "server" and process.died and self._recovers
            self._deadline_s = time.monotonic() + (0.0 if will_restart else GRACE_S)

    def _has_begun(self) -> bool:
        """Return whether training has started since the last resume."""
        return isinstance(last(self.folder / "events" / "server-0.jsonl", ev.Join, ev.Resume), ev.Join)
