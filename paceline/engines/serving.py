"""A run whose workers come from elsewhere: its servers are here."""

from __future__ import annotations

import contextlib
import math
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import Any

from paceline import job as jobs
from paceline.engines.invitation import VARIABLE
from paceline.engines.local import Launcher
from paceline.engines.run import Run
from paceline.engines.script import Script, parse, stop_loading
from paceline.errors import ScriptError
from paceline.job import Job

LISTEN = "127.0.0.1:0"
"""Nobody beyond this host, where the job does not say otherwise."""


class Serving:
    """A run that is served by processes of this host, for as long as it lasts. Workers join it by its `invitation`;
    `folder` is the run's. As a context manager, it ends the run with the block."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._outcome: Future[Run] = Future()
        self._is_ready = threading.Event()
        launcher.on_ready = lambda _: self._is_ready.set()
        threading.Thread(target=self._run, name="paceline-serving", daemon=True).start()
        self._is_ready.wait()
        if not launcher.invitation:
            self._outcome.result()

    def _run(self) -> None:
        try:
            self._outcome.set_result(self._launcher.run())
        except BaseException as error:
            self._outcome.set_exception(error)
        finally:
            self._is_ready.set()

    @property
    def invitation(self) -> str:
        """What a worker needs to join, as `paceline.join(invitation)`. Whoever has it can join: keep it secret."""
        return self._launcher.invitation

    @property
    def folder(self) -> Path:
        return self._launcher.folder

    def wait(self) -> Run:
        """The run when it has finished: when all workers have left it, having come to the end of their scripts. Raises
        what has ended it."""
        return self._outcome.result()

    def stop(self) -> None:
        """End the run with the steps that are under way, and keep what was learnt."""
        self._launcher.end()
        self._outcome.exception()

    def __enter__(self) -> Serving:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def serve(
    job: Job | str | os.PathLike[str] | None = None,
    /,
    *,
    progress: bool = True,
    wait_s: float = math.inf,
    resume: str | os.PathLike[str] = "",
    **settings: Any,
) -> Serving:
    """Hold a model and its data's ledger for workers that join from anywhere, by `paceline.join()` or `paceline join`.

    `job` is a Job, or the path of a job file; `settings` are fields of Job, as in `workers="2:8"` and
    `listen="0.0.0.0:7000"`. Without `listen`, only processes of this host can join. The run begins when `workers` are
    here; wherever it lacks any, it waits `wait_s` for them. `resume` is the folder of a run that goes on from where it
    was saved last, with its own settings but for those that are given. Raises JobError or AddressError before any
    process starts.
    """
    stop_loading()
    return Serving(server_of(job, progress, wait_s, resume=resume, **settings))


def say_how_to_join(launcher: Launcher) -> None:
    """Tell the user what to do on the other machines; with the invitation itself only where nobody records it."""
    job = launcher.job
    count = f"{job.workers} workers" if job.places == job.workers else f"{job.workers} to {job.places} workers"
    script = os.path.relpath(launcher.script.file) if launcher.script.path else launcher.script.module or "script.py"
    command = f"paceline join {script}:{launcher.script.name or 'train'}"
    if sys.stderr.isatty():
        how = f"paste this, beside the script:\n\n    {VARIABLE}={launcher.invitation} {command}\n"
    else:
        how = f"run `{command}`, with {VARIABLE} set to what `paceline invite {launcher.folder}` prints here"
    launcher.say(f"{launcher.folder} waits for {count}. On each machine {how}")


def server_of(
    job: Job | str | os.PathLike[str] | None,
    progress: bool = True,
    wait_s: float = math.inf,
    on_ready: Callable[[Launcher], object] = lambda _: None,
    resume: str | os.PathLike[str] = "",
    **settings: Any,
) -> Launcher:
    """What runs a run's servers, and no workers."""
    if resume and job is None:
        job = Run(resume).job
    base = job if isinstance(job, Job) or job is None else jobs.load(job)
    resolved = jobs.job(base, **settings)
    resolved = jobs.job(resolved, listen=resolved.listen or LISTEN)
    script = Script()
    if resolved.script:
        with contextlib.suppress(ScriptError):  # the workers have it, which is enough for most
            script = parse(resolved.script)
    folder = Path(resume) if resume else None
    return Launcher(resolved, script, [script.file, *resolved.argv], progress, 0, wait_s, on_ready, resume=folder)
