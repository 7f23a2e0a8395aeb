"""Start one run of a checked command, wait for its end, and collect what it has left."""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.check import records
from paceline.check.kept_files import KeptFiles
from paceline.check.records import StepRecord
from paceline.check.sandbox import SANDBOX, sandbox_folder
from paceline.errors import Interrupted, PacelineError, StopRequested, Suspended
from paceline.job import Job
from paceline.launching.cluster import credentials
from paceline.launching.program.channel import Assignment
from paceline.launching.program.check_plan import ENDED, KEY, CheckPlan
from paceline.launching.program.copies import Copies
from paceline.launching.script.loading import Script
from paceline.launching.socket_folder import socket_folder
from paceline.protocol.lifecycle.state_machine import Event
from paceline.run.launcher.launcher import Launcher
from paceline.run.launcher.local_programs import LocalPrograms
from paceline.utils import signals

POLL_S = 0.1


@dataclass(frozen=True)
class Outcome:
    """A run's records, the `error` that has ended it too early if any, and the output of its local copies."""

    steps: list[StepRecord]
    error: PacelineError | None
    output: str


class Runs:
    """Starts the runs of one check. A joined machine reaches all of its shared runs with one invitation.

    Args:
        wait_s: A run that makes no update for this long is ended.
        on_ready: Is called when the first shared run accepts other machines.
    """

    def __init__(self, wait_s: float, on_ready: Callable[[Launcher], object], kept: KeptFiles) -> None:
        self._kept = kept
        self._wait_s = wait_s
        self._on_ready = on_ready
        self._credentials: credentials.Credentials | None = None

    def plain(self, job: Job, plan: CheckPlan) -> Outcome:
        """Run the command in one process. Raises Interrupted after Ctrl-C or SIGTERM."""
        folder = Path(plan.folder)
        assignment = Assignment("", jobs.to_table(job), is_local=True, check=plan)
        events = signals.EventQueue[int]()
        with (
            events.listening(signal.SIGINT, signal.SIGINT),
            events.listening(signal.SIGTERM, signal.SIGTERM),
            sandbox_folder(folder / SANDBOX, self._kept),
            socket_folder() as private,
            contextlib.closing(Copies(assignment, 1, Path(private), folder, lambda *_: None)) as copies,
            self._watched(folder, lambda: copies),
        ):
            while copies.is_running:
                if (number := events.get(POLL_S)) == signal.SIGINT:
                    raise StopRequested("Ctrl-C has ended the check")
                if number:
                    raise Interrupted("SIGTERM has ended the check")
                copies.poll(may_start=False)
        return _outcome(plan, copies.error, folder)

    def shared(self, job: Job, plan: CheckPlan, programs: LocalPrograms) -> Outcome:
        """Run the command on the job's machines, from the checkpoint if the plan has `done_steps`."""
        run_folder = Path(plan.run_folder)
        served_plan = msgspec.to_builtins(msgspec.structs.replace(plan, folder=""))
        programs.check = plan
        launcher = Launcher(
            jobs.job(job, args=job.args | {KEY: served_plan}),
            Script(),
            [],
            progress=False,
            local_workers=0,
            wait_s=float("inf"),
            on_ready=self._keep_invitation,
            resume=run_folder if plan.done_steps else None,
            programs=programs,
            earlier=self._credentials,
        )
        error = None
        with (
            sandbox_folder(Path(plan.folder, SANDBOX), self._kept),
            self._watched(Path(plan.folder), lambda: programs.copies, launcher),
        ):
            try:
                launcher.run()
            except KeyboardInterrupt, Interrupted, Suspended:  # The run's own message would advise resuming it.
                raise StopRequested("the check was interrupted") from None
            except PacelineError as failure:
                error = failure
        if programs.copies is None and error is not None:  # The run could not even start, as with a port in use.
            raise error
        if programs.copies is not None and (refusal := programs.copies.first.refusal) and refusal.what != ENDED:
            error = refusal
        return _outcome(plan, error, run_folder / "log")

    def _keep_invitation(self, launcher: Launcher) -> None:
        if self._credentials is None and launcher.job.listen:
            self._credentials = credentials.load(launcher.folder)
            self._on_ready(launcher)

    @contextlib.contextmanager
    def _watched(
        self, folder: Path, find_copies: Callable[[], Copies | None], launcher: Launcher | None = None
    ) -> Iterator[None]:
        """End the run if it makes no progress, as when the program hangs or nobody joins."""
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
                if time.monotonic() - since_s > self._wait_s and (copies := find_copies()) is not None:
                    what = f"the program has made no {'further ' * bool(step)}update within {self._wait_s:g} s"
                    copies.first.refuse(what, "if it or a joining machine needs longer, raise --wait-s")
                    return

        thread = threading.Thread(target=watch, name="paceline-check-watch", daemon=True)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join(1.0)


def _outcome(plan: CheckPlan, error: PacelineError | None, logs: Path) -> Outcome:
    steps = records.read_steps(Path(plan.folder))
    is_complete = bool(steps) and steps[-1].step >= plan.last_step
    if is_complete or (error is not None and error.what == ENDED):
        error = None
    return Outcome(steps, error, _take_output(logs))


def _take_output(logs: Path) -> str:
    """Return the copies' output, and delete it, because a resumed run would append to the same files."""
    paths = sorted(logs.glob("program-*.log"))
    texts = [path.read_text(errors="replace") for path in paths]
    for path in paths:
        path.unlink()
    if len(texts) > 1:
        texts = [f"--- machine {index} ---\n{text}" for index, text in enumerate(texts)]
    return "".join(texts)
