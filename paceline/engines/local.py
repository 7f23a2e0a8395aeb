"""The local engine: all processes of a run on this host."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from rich.console import Console

from paceline import cuts, wire
from paceline import job as jobs
from paceline.engines import environment, handover, invitation, launch_state
from paceline.engines.child import LAUNCHED
from paceline.engines.comebacks import Comebacks
from paceline.engines.cores import cores
from paceline.engines.hosts import hosts_of
from paceline.engines.prepared import ForkServer, prepare
from paceline.engines.processes import Process, Processes
from paceline.engines.run import Run, make_folder, reopen
from paceline.engines.script import Script, load, parse, refer, stop_loading, verify
from paceline.engines.socket_folder import socket_folder
from paceline.engines.source import leading_imports
from paceline.engines.spec import ProcessSpec
from paceline.errors import Interrupted, PacelineError, ScriptError, ServerLost, Suspended, TrainError, by_name
from paceline.job import Job
from paceline.members.door import Door
from paceline.predict import record
from paceline.watch.events import EventLog, stream
from paceline.watch.progress import Progress
from paceline.watch.records import UNRECORDED
from paceline.watch.stolen import Stolen
from paceline.watch.summary import write_metrics

GRACE_S = 5.0
"""How long the other processes may take to end once a server has, or all workers have."""

IDLE_S = 20.0
"""After Ctrl-C, workers of which none has done anything for so long are ended."""

CROWD = 8
"""More workers a core than that are pointed out: they rather were meant for more hosts."""

RESTARTS = 3
"""How often each worker is started anew with `on_loss = "restart"`."""


def launch(
    train: Callable[[Any], Any] | str | Job,
    job: Job | None = None,
    /,
    *,
    progress: bool = True,
    debug: bool = False,
    resume: str | os.PathLike[str] = "",
    **settings: Any,
) -> Run:
    """Train with worker and server processes on this host, and return the run when it has finished.

    `train` is a function of one argument, the worker; or `"script.py:function"`; or a Job that names its script.
    `settings` are fields of Job, as in `workers=4, servers=2, when="ssp:3"`. `progress` shows what the workers do while
    they do it. With `debug`, one worker runs in this very process, where `breakpoint()` works. `resume` is the folder
    of a run that goes on from where it was saved last (`save_every`): in the same folder and with its settings, but for
    those that are given now.

    Raises, before any process starts, JobError, ScriptError or AddressError for what cannot run; afterwards what ended
    the run: TrainError, WorkerLost, ServerLost, NonFiniteError, TimedOut, ModelError, OptimizerError, DataError.
    """
    stop_loading()
    if os.environ.get(LAUNCHED):
        fix = 'call it once, in the script, and put it under if __name__ == "__main__":'
        raise ScriptError("launch() was called in a process that launch() has started", fix)
    if isinstance(train, Job):
        return launch(train.script, train, progress=progress, debug=debug, resume=resume, **settings)
    place = environment.find(os.environ)
    if resume and job is None and (place is None or place.rank == 0):
        job = jobs.job(Run(resume).job, argv=[])  # those of this very command
    resolved = jobs.job(job, **settings)
    if debug:
        from paceline.engines.threads import launch_here

        return launch_here(train, resolved)
    if isinstance(train, str):
        script = parse(train)
        verify(script)
        argv = [script.file, *resolved.argv]
    else:
        script = refer(train)
        argv = [sys.argv[0], *(resolved.argv or sys.argv[1:])]
        if "seed" not in settings and job is None:
            resolved = jobs.job(resolved, seed=launch_state.seed(resolved.seed))
    shown = [os.fsencode(word).decode(errors="backslashreplace") for word in argv[1:]]
    resolved = jobs.job(resolved, script=str(script), argv=shown)
    if place is not None:
        from paceline.engines import together

        asked = together.Asked(resolved, script, argv, progress, os.fspath(resume))
        return together.launch(place, asked, (lambda: load(script)) if isinstance(train, str) else (lambda: train))
    return Launcher(resolved, script, argv, progress, resume=Path(resume) if resume else None).run()


class Launcher:
    """One run from its first process to its last. It starts the servers, and `own` workers: those that the run begins
    with, or none where all join by themselves. It goes on in the folder `resume`, if there is one. `on_ready` hears of
    the `invitation` to join, where others can, once there is somebody to answer."""

    def __init__(
        self,
        job: Job,
        script: Script,
        argv: list[str],
        progress: bool,
        own: int | None = None,
        wait_s: float | None = None,
        on_ready: Callable[[Launcher], object] = lambda _: None,
        resume: Path | None = None,
        token: bytes = b"",
    ) -> None:
        self.job = job
        self._resume = resume
        self.script = script
        self.argv = argv
        self.folder = Path()
        self.invitation = ""
        self._own = job.workers if own is None else own
        self._door = Door(self._own, job.places, job.start_s if wait_s is None else wait_s)
        self.on_ready = on_ready
        self._to_end = threading.Event()
        self._token = token or secrets.token_bytes(32)
        self._console = Console(stderr=True, quiet=not progress)
        self._deadline_s: float | None = None
        self._is_interrupted = False

    def run(self) -> Run:
        began_s, stolen = time.monotonic(), Stolen()
        with hosts_of(self.job, self.say) as self._hosts, self._listeners() as (listeners, addresses):
            if self._resume is None:
                self.folder, cut = make_folder(self.job).absolute(), ""
            else:
                self.folder = self._resume.absolute()
                cut = str(reopen(self.folder, self.job).folder)
            folder, self._addresses, self._sockets = self.folder, addresses, listeners
            self._comebacks = Comebacks(folder, cut)
            prepare()
            self._log = EventLog(folder / "events" / "launcher.jsonl")
            self._log.write("job", **jobs.to_table(self.job))
            if self.job.network:
                way = "interfaces" if self._hosts.places else "connections"
                self._log.write("hosts", network=f"{self.job.network}, by {way}")
            status, error = "failed", None
            self._progress = Progress(folder, self._console)
            self._processes = Processes(self._progress.print_line)
            try:
                with self._progress, _sigterm():
                    try:
                        self._start()
                        self._invite()
                        try:
                            self._watch()
                        except Interrupted:
                            if self._to_end.is_set() or not self._suspend():
                                raise
                            self._watch()
                    except (KeyboardInterrupt, Interrupted):
                        self._interrupt()
                        raise
                error = self._verdict()
                status = "suspended" if isinstance(error, Suspended) else "failed" if error else "ok"
            except (KeyboardInterrupt, Interrupted) as signalled:
                status, error = "interrupted", signalled  # type: ignore[assignment]
            finally:
                (folder / invitation.FILE).unlink(missing_ok=True)
                self._processes.stop()
                if error is not None:
                    _say_what_is_kept(error, folder)
                seconds = round(time.monotonic() - began_s, 3)
                text = None if error is None else str(error)
                kind = type(error).__name__
                self._log.write("end", status=status, seconds=seconds, stolen=stolen.share(), error=text, type=kind)
                record.note(self.job, folder, self._log)
                self._log.close()
                record.append(folder, self.job, write_metrics(folder))
        if error is not None:
            raise error
        return Run(folder)

    def end(self) -> None:
        """End the run as Ctrl-C does. From another thread than the one that runs it."""
        self._to_end.set()

    def say(self, text: str) -> None:
        """Tell the user something, above what the screen shows of the run."""
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)

    def _invite(self) -> None:
        """Let others join, where they can."""
        if self.job.is_open:
            invited = invitation.Invitation(self._addresses[0], self._token)
            invitation.keep(self.folder, invited)
            self.invitation = str(invited)
        self.on_ready(self)

    @contextlib.contextmanager
    def _listeners(self) -> Iterator[tuple[list[socket.socket], list[str]]]:
        """Listening sockets, bound here so that a port in use is known before anything starts."""
        sockets: list[socket.socket] = []
        addresses = []
        with socket_folder() as place:
            try:
                job = self._hosts.job
                for index in range(job.shards):
                    with self._hosts.of_server(index) as where:
                        over_tcp = wire.network_address(*where, job.tls)
                        sock, address = wire.bind(over_tcp if job.over_tcp else f"unix:{place}/server-{index}")
                    sockets.append(sock)
                    is_everywhere = wire.host_of(address) in wire.EVERYWHERE
                    addresses.append(wire.at_host(address, wire.own_address()) if is_everywhere else address)
                yield sockets, addresses
            finally:
                for sock in sockets:
                    sock.close()

    def _prepared(self) -> dict[str, list[ForkServer]]:
        """Where processes are forked from: workers, if possible, where the script's libraries are imported too."""
        if (base := prepare()) is None:
            return {"worker": [], "server": []}
        base.wait(self._progress.update)
        if not self._own:
            return {"worker": [], "server": [base]}
        search = self.script.search(sys.path)
        imports = leading_imports(self.script.file, search)
        workers = [base.with_imports(imports, search), base] if imports else [base]
        return {"worker": workers, "server": [base]}

    def _start(self) -> None:
        self._fork_servers = self._prepared()
        if self._own > CROWD * cores():
            text = f"{self._own} workers share {cores()} cores here; `paceline simulate` starts no processes"
            self._progress.print_line("launcher", text)
        self._spawn_all()

    def _spawn_all(self) -> None:
        for index, sock in enumerate(self._sockets):
            self._spawn("worker" if self._colocated else "server", index, 0, sock)
        if not self._comes_back:
            self._close_door()
        for rank in range(0 if self._colocated else self._own):
            self._spawn("worker", rank, 0)

    def _close_door(self) -> None:
        """No other servers will listen there."""
        for sock in self._sockets:
            sock.close()

    @property
    def _comes_back(self) -> bool:
        """Whether the run begins again from its last cut when a server is lost."""
        return self.job.comes_back and not self._is_interrupted

    @property
    def _colocated(self) -> bool:
        return self.job.servers.placement == "colocated"

    def _spawn(self, role: Any, index: int, incarnation: int, listener: socket.socket | None = None) -> Process:
        threads = self.job.threads or (max(1, cores() // self.job.workers) if role == "worker" else 1)
        for server in self._fork_servers[role][:1]:
            server.wait(self._progress.update)
        process = self._processes.start(
            ProcessSpec(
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
                sys_path=self.script.search(sys.path),
                cwd=os.getcwd(),
                door=self._door,
                cut="" if incarnation else self._comebacks.cut,
                identity=wire.identity_of(listener) if listener is not None else None,
            ),
            self._fork_servers[role],
            files=[listener.fileno()] if listener is not None else [],
        )
        self._log.write("spawn", name=process.name, pid=process.child.pid)
        self._log.flush()
        return process

    def _watch(self) -> None:
        """Until all have ended for good."""
        while self._processes.alive or self._begin_again():
            self._look()
            if self._to_end.is_set():
                raise Interrupted("the run was ended where it is served")

    def _begin_again(self) -> bool:
        """Where a server was lost, have all begin again from the last cut; whether they do."""
        lost = self._verdict() if self._comes_back else None
        if not isinstance(lost, ServerLost):
            return False
        if (how := self._comebacks.next(self.job)) is None:
            self._progress.begin_again(f"{lost.what}; it does so each time that all begin again, and the run ends")
            return False
        self._log.write("again", lost=lost.what, how=how)
        self._progress.begin_again(f"{lost.what}; all begin again {how}")
        self._processes, self._deadline_s = Processes(self._progress.print_line), None
        self._spawn_all()
        return True

    def _look(self) -> None:
        """See what the processes do; what still runs some time after a server has ended, or all workers have, is
        stopped."""
        for process in self._processes.poll(0.1):
            self._ended(process)
        self._progress.update({process.name: process.unfinished for process in self._processes.alive})
        self._log.flush()
        if self._deadline_s is not None and time.monotonic() > self._deadline_s:
            self._processes.stop(grace_s=0.5)

    def _suspend(self) -> bool:
        """Have the run saved, and ended; False where it saves nothing, or has not begun. Another signal ends it as it
        is."""
        if not any(self.job.saves) or not self._has_begun():
            return False
        self._progress.print_line("launcher", "SIGTERM: the run is saved, and ends then")
        for process in self._processes.alive:
            process.say(handover.SUSPEND)
        return True

    def _interrupt(self) -> None:
        """Let the script end in each worker as Ctrl-C ends it, and what was learnt be saved. When no worker is at work
        any more, those hang whose script has not ended, and are ended. Another signal ends all at once."""
        self._is_interrupted = True
        pulses = {p: wire.Pulse(p.child.pid, wire.host()) for p in self._processes.alive if p.spec.role == "worker"}
        others = [process for process in self._processes.alive if process.name == "server-0" and self.job.is_open]
        for process in (*pulses, *others):
            process.say(handover.INTERRUPT)
        seen_s = time.monotonic()
        while any(process in pulses for process in self._processes.alive):
            self._look()
            seen_s = max(pulses[process].seen_s(seen_s) for process in pulses)
            if time.monotonic() - seen_s > IDLE_S:
                idle = [process for process in self._processes.alive if process in pulses]
                self._processes.kill([process for process in idle if not self._is_through(process)] or idle)
                seen_s = time.monotonic()
        while self._processes.alive and (self._deadline_s is not None or self.job.is_open):
            self._look()

    def _is_through(self, process: Process) -> bool:
        """Whether the train function has ended in a worker."""
        events = list(stream(self.folder / "events" / f"{process.name}.jsonl", "now"))
        return bool(events) and events[-1]["doing"] == "finished"

    def _ended(self, process: Process) -> None:
        self._log.write("exit", name=process.name, code=process.code)
        spec = process.spec
        if spec.role == "worker" and process.died and self._deadline_s is None:
            if self.job.when_lost == "restart" and spec.incarnation < RESTARTS and not self._is_interrupted:
                self._spawn("worker", spec.index, spec.incarnation + 1)
                return
            if handover.CONNECTED not in process.told or (self.job.when_lost == "restart" and not self._has_begun()):
                self._deadline_s = time.monotonic()  # nobody else will end the run
        workers_left = any(p.spec.role == "worker" for p in self._processes.alive)
        essential = spec.role == "server" or self._colocated
        if spec.role == "server" and process.code == 0:
            self._close_door()
        if self._deadline_s is None and (essential or not (workers_left or self.job.is_open)):
            is_in_vain = spec.role == "server" and process.died and self._comes_back
            self._deadline_s = time.monotonic() + (0.0 if is_in_vain else GRACE_S)

    def _has_begun(self) -> bool:
        """Whether training has begun."""
        last = deque(stream(self.folder / "events" / "server-0.jsonl", "join", "resume"), 1)
        return bool(last) and last[0]["kind"] == "join"

    def _verdict(self) -> PacelineError | None:
        """What ended the run, or None when it went well."""
        for process in self._processes.ended:
            if process.killed_by and (process.spec.role == "server" or self._colocated):
                carried = f" (with worker {process.spec.index}, which carried it)" if self._colocated else ""
                return ServerLost(
                    f"server {process.spec.index} was killed by {process.killed_by}{carried}",
                    f"see {self.folder}; start it again",
                )
        failed = [p for p in self._processes.ended if p.code != 0]
        only_workers = not self._colocated and all(p.spec.role == "worker" for p in failed)
        if not failed or (only_workers and (self.folder / "model.safetensors").exists()):
            return None
        return self._first_error(failed)

    def _first_error(self, failed: list[Process]) -> PacelineError:
        """The error that the sequencer ended the run with, or else the first that a process wrote."""
        names = [process.name for process in failed]
        names += [f"server-{process.spec.index}" for process in failed if self._colocated]
        events = [
            (name != "server-0", event["t"], event)
            for name in names
            for event in stream(self.folder / "events" / f"{name}.jsonl", "error")
        ]
        for process in sorted(failed, key=lambda process: process.name != "server-0"):
            if not events and process.last_line.startswith(UNRECORDED):
                kind, *said = process.last_line.removeprefix(UNRECORDED).split("\t")
                return by_name(kind)(*said)
        first = failed[0]
        was_killed_at_start = first.killed_by and handover.CONNECTED not in first.told
        if not events or (was_killed_at_start and self.job.when_lost == "stop"):  # other errors follow from that
            return TrainError(f"{first.name}: {first.end}", f"see {self.folder / 'log' / first.name}.log")
        event = min(events, key=lambda item: item[:2])[2]
        what = event["message"]
        for process in self._processes.ended:
            if process.died and event["type"] == "WorkerLost" and f"worker {process.spec.index} " in what:
                what += f" ({process.end})"
        return by_name(event["type"])(what, event["fix"])


def _say_what_is_kept(error: BaseException, folder: Path) -> None:
    """Let what ended a run also say where its weights are, or else how it goes on, if it has been saved."""
    if (folder / "model.safetensors").exists():
        kept = f"what was learnt until then is in {folder / 'model.safetensors'}"
    elif isinstance(error, Suspended):
        error.fix = f"it goes on with --resume {folder}"
        return
    elif any((folder / "cuts").glob(f"*/{cuts.MANIFEST}")):
        kept = f"the run was saved, and goes on with --resume {folder}"
    else:
        return
    if isinstance(error, PacelineError):
        error.fix = f"{error.fix}; {kept}" if error.fix else kept
    else:
        error.args = (kept,)


@contextlib.contextmanager
def _sigterm() -> Iterator[None]:
    """Turn SIGTERM into an exception, so that the run ends in order."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def raise_it(*_: Any) -> None:
        raise Interrupted("the run was ended by SIGTERM")

    before = signal.signal(signal.SIGTERM, raise_it)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
