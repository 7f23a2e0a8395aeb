"""Start one run of a checked command, wait for its end, and collect what it has left."""

import contextlib
import functools
import importlib
import itertools
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.check import records
from paceline.check.kept_files import KeptFiles
from paceline.check.records import CUT_SHORT, FINDING, StepRecord
from paceline.check.report import Finding
from paceline.check.sandbox import Sandbox, sandbox_folder
from paceline.ddp.launcher import DdpLauncher
from paceline.errors import Interrupted, PacelineError, ScriptError, StopRequested, Suspended
from paceline.job import Job
from paceline.launching import stop_request
from paceline.launching.cluster import credentials
from paceline.launching.machine_options import MachineOptions
from paceline.launching.program.channel import Assignment
from paceline.launching.program.check_plan import ENDED, KEY, CheckPlan, Role
from paceline.launching.program.copies import Copies
from paceline.launching.script import pickling
from paceline.launching.script.loading import Script, TrainFunction, load, parse
from paceline.launching.socket_folder import socket_folder
from paceline.launching.ssh.remote_hosts import RemoteHosts, check_places
from paceline.protocol.lifecycle.state_machine import Event
from paceline.run.launcher.launcher import Launcher
from paceline.run.launcher.local_programs import LocalPrograms
from paceline.utils import signals

Showing = Callable[[str, Callable[[], str]], AbstractContextManager[object]]
"""Surrounds a run. It gets the run's title, and a function that returns how far the run has come."""

POLL_S = 0.1

HOSTS_END_S = 10.0
"""How long a host may take to undo what the program has written there."""

RUN = "run"
"""The name of the shared runs' folder within that of the check."""

WAIT_FIX = "if it or a joining machine needs longer, raise --wait-s"


@dataclass(frozen=True)
class Outcome:
    """What a run has left.

    Attributes:
        error: What has ended it too early, if anything.
        output: That of its local copies, which is also in the file `log`.
        cut_short: What the program was about to do, if the check has ended it for that.
        finding: The result of a run that repeats the workers' steps.
    """

    steps: list[StepRecord]
    error: PacelineError | None
    output: str
    log: Path
    cut_short: str
    finding: Finding | None

    @property
    def last_step(self) -> int:
        return self.steps[-1].step if self.steps else 0


@dataclass(frozen=True)
class _SandboxedScript:
    """Becomes the train function when a server unpickles it, which it does to find an optimizer class of the script."""

    function: list[str]
    plan: CheckPlan

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_in_sandbox, (self.function, self.plan.sandbox, self.plan.run_folder)


def _load_in_sandbox(function: list[str], sandbox: str, run_folder: str) -> TrainFunction:
    def import_now(name: str, patch: Callable[[Any], object]) -> None:
        with contextlib.suppress(ImportError):
            patch(importlib.import_module(name))

    Sandbox(sandbox, [run_folder]).install(import_now)
    script = parse(function[0])
    sys.path[:] = script.search_path(sys.path)
    sys.argv[:] = [script.file, *function[1:]]
    return load(script)


class Runs:
    """Starts the runs of one check. A joined machine reaches all of its shared runs with one invitation.

    Args:
        folder: The check's folder, which gets each run's output.
        wait_s: A run that makes no update for this long is ended.
        on_ready: Is called when the first shared run accepts other machines.

    Attributes:
        scratch: A private folder, which lasts until `close`.
        run_folder: That of the latest shared run.
        function: The train function and its arguments, if the command only calls that.
    """

    def __init__(self, folder: Path, wait_s: float, showing: Showing, on_ready: Callable[[Launcher], object]) -> None:
        self.function: list[str] = []
        self.folder = folder
        self.run_folder = (folder / RUN).absolute()
        self._wait_s = wait_s
        self._showing = showing
        self._on_ready = on_ready
        self._credentials: credentials.Credentials | None = None
        self._numbers = itertools.count(1)
        self._remote: RemoteHosts | None = None
        self._own_copies = 1
        self._cleanup = contextlib.ExitStack()
        self._cleanup.callback(self._clear_run_folder)  # It has a checkpoint and the run's credentials.
        self.scratch = Path(self._cleanup.enter_context(socket_folder()))
        self._sandbox = self.scratch / "sandbox"
        self._kept = self._cleanup.enter_context(contextlib.closing(KeptFiles()))

    def close(self) -> None:
        self._cleanup.close()

    def prepare_hosts(self, job: Job) -> None:
        """Log in to the job's hosts, which then take part in all shared runs. Raises PacelineError."""
        if job.hosts:
            self._remote = remote = RemoteHosts(job, logs=self.folder)
            remote.__enter__()
            self._cleanup.callback(remote.close, HOSTS_END_S)
            self._own_copies = remote.use_gpus(None, job.machines)
            check_places(jobs.job(job, fewest_machines=0), self._own_copies + sum(remote.copies))

    def same_files(self) -> AbstractContextManager[object]:
        """Undo on exit what the program has written. Inside this block, a run finds the files of the one before."""
        return contextlib.nullcontext() if self._sandbox.exists() else sandbox_folder(self._sandbox, self._kept)

    def start(self, title: str, job: Job, role: Role, last_step: int, **fields: Any) -> Outcome:
        """Run the job's command up to an update. The `fields` are further ones of its `CheckPlan`.

        Raises:
            Interrupted: Ctrl-C or SIGTERM has ended the check.
            PacelineError: The run cannot start.
        """
        number = next(self._numbers)
        folder = self.scratch / str(number)
        folder.mkdir()
        fields |= {"run_folder": str(self.run_folder), "folder": str(folder), "sandbox": str(self._sandbox)}
        plan = CheckPlan(role, last_step, number=number, **fields)

        def progress() -> str:
            done = records.count_steps(folder)
            return f"step {done} of {last_step}" if done else "starting the program"

        is_shared = role in ("shared", "workers")
        if is_shared and not plan.done_steps:
            self._clear_run_folder()
        run = self._run_plainly if not is_shared else self._run_ddp if job.ddp else self._run_shared
        with self._showing(title, progress), self.same_files():
            error = run(job, plan)

        steps = records.read_steps(folder)
        cut_short = (folder / CUT_SHORT).read_text() if (folder / CUT_SHORT).exists() else ""
        has_finding = (folder / FINDING).exists()
        finding = msgspec.json.decode((folder / FINDING).read_bytes(), type=Finding) if has_finding else None
        is_complete = bool(steps) and steps[-1].step >= last_step
        if is_complete or cut_short or (error is not None and error.what == ENDED):
            error = None
        output = _take_output(self.run_folder / "log" if is_shared else folder)
        log = self.folder / f"{number}-{'resumed' if plan.done_steps else role.replace(' ', '-')}.log"
        log.write_text(output)
        return Outcome(steps, error, output, log, cut_short, finding)

    def _clear_run_folder(self) -> None:
        shutil.rmtree(self.run_folder, ignore_errors=True)

    def _run_plainly(self, job: Job, plan: CheckPlan) -> PacelineError | None:
        """Run the command once, and without a run to join."""
        folder = Path(plan.folder)
        assignment = Assignment("", jobs.to_table(job), is_local=True, check=plan)
        events = signals.EventQueue[int]()
        with (
            events.listening(signal.SIGINT, signal.SIGINT),
            events.listening(signal.SIGTERM, signal.SIGTERM),
            socket_folder() as private,
            contextlib.closing(Copies(assignment, 1, Path(private), folder, lambda *_: None)) as copies,
            self._watched(folder, functools.partial(_refuse, lambda: copies)),
        ):
            while copies.is_running:
                if (number := events.get(POLL_S)) == signal.SIGINT:
                    raise StopRequested("Ctrl-C has ended the check")
                if number:
                    raise Interrupted("SIGTERM has ended the check")
                copies.poll(may_start=False)
        return copies.error

    def _run_shared(self, job: Job, plan: CheckPlan) -> PacelineError | None:
        """Run the command on the job's machines or workers, from the checkpoint if the plan has `done_steps`."""
        served_plan = msgspec.to_builtins(msgspec.structs.replace(plan, folder="", sandbox=""))
        options = {"stage_folder": str(self.scratch / "stages")} if job.machines > 1 else {}
        count = self._own_copies if job.listen or job.hosts else job.workers * job.machines
        programs = LocalPrograms(count, options, self._remote)
        programs.check = plan
        pickled = pickling.dumps(_SandboxedScript(self.function, plan), {}, ()) if self.function else b""
        launcher = Launcher(
            jobs.job(job, args=job.args | {KEY: served_plan}),
            Script(pickled=pickled),
            [],
            progress=False,
            local_workers=0,
            wait_s=float("inf"),
            on_ready=self._keep_invitation,
            resume=self.run_folder if plan.done_steps else None,
            programs=programs,
            earlier=self._credentials,
        )
        with self._watched(Path(plan.folder), functools.partial(_refuse, lambda: programs.copies), launcher):
            error = _error_of(launcher.run)
        if error is not None and self._remote is not None:
            self._remote.add_advice(error)
        if programs.copies is None and error is not None:  # The run could not even start, as with a port in use.
            raise error
        if programs.copies is not None and (refusal := programs.copies.first.refusal) and refusal.what != ENDED:
            return refusal
        return error

    def _run_ddp(self, job: Job, plan: CheckPlan) -> PacelineError | None:
        """Run all ranks of the command on this host, with paceline's backend."""
        timeouts = []

        def stop(what: str) -> bool:
            timeouts.append(ScriptError(what, WAIT_FIX))
            (self.run_folder / stop_request.FILE).touch()
            return True

        launcher = DdpLauncher(job, MachineOptions(), on_ready=lambda _: None, check=plan)
        try:
            with self._watched(Path(plan.folder), stop):
                return _error_of(launcher.run)
        except StopRequested:
            if not timeouts:
                raise
            return timeouts[0]

    def _keep_invitation(self, launcher: Launcher) -> None:
        if self._credentials is None and (launcher.job.listen or launcher.job.hosts):
            self._credentials = credentials.load(launcher.folder)
            if launcher.job.listen:
                self._on_ready(launcher)

    @contextlib.contextmanager
    def _watched(self, folder: Path, stop: Callable[[str], bool], launcher: Launcher | None = None) -> Iterator[None]:
        """Call `stop` until it succeeds if the run makes no progress, as when the program hangs or nobody joins."""
        is_over = threading.Event()

        def watch() -> None:
            step = 0
            since_s = time.monotonic()
            while not is_over.wait(POLL_S):
                if launcher is not None and launcher.is_ending:
                    launcher.events.put(Event.CTRL_C)  # Further ones skip the saving, which nobody needs.
                    continue
                if (now := records.count_steps(folder)) != step:
                    step = now
                    since_s = time.monotonic()
                what = f"the program has made no {'further ' * bool(step)}update within {self._wait_s:g} s"
                if time.monotonic() - since_s > self._wait_s and stop(what):
                    return

        thread = threading.Thread(target=watch, name="paceline-check-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join(1.0)


def _refuse(find_copies: Callable[[], Copies | None], what: str) -> bool:
    """End the copies with this error, and return whether they exist yet."""
    if (copies := find_copies()) is not None:
        copies.first.refuse(what, WAIT_FIX)
    return copies is not None


def _error_of(run: Callable[[], object]) -> PacelineError | None:
    try:
        run()
    except KeyboardInterrupt, Interrupted, Suspended:  # The run's own message would advise resuming it.
        raise StopRequested("the check was interrupted") from None
    except PacelineError as error:
        return error
    return None


def _take_output(logs: Path) -> str:
    """Return the copies' output, and delete it, because a resumed run would append to the same files."""
    paths = sorted([*logs.glob("program-*.log"), *logs.glob("rank-*.log")])
    texts = [path.read_text(errors="replace") for path in paths]
    for path in paths:
        path.unlink()
    if len(texts) > 1:
        texts = [f"--- machine {index} ---\n{text}" for index, text in enumerate(texts)]
    return "".join(texts)
