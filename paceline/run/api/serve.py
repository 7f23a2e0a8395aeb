"""`paceline.serve()`: start only the servers of a run, for workers that join from elsewhere."""

import contextlib
import math
import os
import shlex
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from paceline import job as jobs
from paceline.errors import JobError, ScriptError
from paceline.job import Job
from paceline.launching.base_launcher import BaseLauncher
from paceline.launching.cluster.invitation import LISTEN, VARIABLE, starts_all_machines
from paceline.launching.script.loading import Script, parse, stop_loading
from paceline.protocol.lifecycle.state_machine import Event
from paceline.run.launcher.launcher import Launcher
from paceline.store.run import Run
from paceline.utils import signals
from paceline.utils.phrases import plural


class Serving:
    """The handle of a served run. As a context manager, it stops the run when the block ends."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._outcome: Future[Run] = Future()
        self._is_ready = threading.Event()
        launcher.on_ready = lambda _: self._is_ready.set()
        threading.Thread(target=self._run, name="paceline-serving", daemon=True).start()
        self._is_ready.wait()
        if not launcher.invitation:
            self._outcome.result()
        self._handlers = contextlib.ExitStack()
        if any(launcher.job.saves):  # The launcher's own thread cannot set handlers.
            sigterm = launcher.events.listening(signals.SIGTERM, Event.PEER_SIGTERM, is_over=self._outcome.done)
            self._handlers.enter_context(sigterm)

    def _run(self) -> None:
        try:
            self._outcome.set_result(self._launcher.run())
        except BaseException as error:
            self._outcome.set_exception(error)
        finally:
            self._is_ready.set()

    @property
    def invitation(self) -> str:
        """The argument for `paceline.join()`. Keep it secret, because anyone who has it can join."""
        return self._launcher.invitation

    @property
    def folder(self) -> Path:
        return self._launcher.folder

    def wait(self) -> Run:
        """Wait until all workers have finished their scripts.

        Returns:
            The finished run.

        Raises:
            PacelineError: The run failed or was stopped.
        """
        return self._outcome.result()

    def stop(self) -> None:
        """Stop the run after the current steps, and save a checkpoint and the weights."""
        self._launcher.events.put(Event.STOP_CALL)
        self._outcome.exception()
        if signals.is_main_thread():
            self._handlers.close()

    def __enter__(self) -> Serving:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def serve(
    job: Job | str | os.PathLike[str] | None = None,
    /,
    *,
    progress: bool = True,
    wait_s: float = math.inf,
    resume: str | os.PathLike[str] = "",
    new_invitation: bool = False,
    **settings: Any,
) -> Serving:
    """Start a run's servers in the background. Workers connect with `paceline.join()` or `paceline join`.

    Args:
        job: A `Job`, or the path of a job file.
        progress: Show live progress.
        wait_s: How long to wait whenever the run has too few workers.
        resume: A run folder to resume from its newest checkpoint. Its saved settings are the default `job`.
        new_invitation: With `resume`, revoke the earlier invitation. By default it stays valid.
        **settings: Fields of `Job` that override `job`, such as `workers="2:8"` or `listen="0.0.0.0:7000"`. Training
            starts once `workers` have joined. Without `listen`, only this host can join. `save_every` is "auto"
            unless it is given.

    Returns:
        A handle with the run's `invitation` and `folder`.

    Raises:
        JobError, AddressError: The run cannot start. No process has been started.
    """
    stop_loading()
    return Serving(server_launcher(job, progress, wait_s, resume=resume, new_invitation=new_invitation, **settings))


def print_join_command(launcher: BaseLauncher) -> None:
    """Show how to join. The invitation is printed only to a terminal, to keep it out of logs."""
    launcher.say(join_instructions(launcher, shows_invitation=sys.stderr.isatty()))


def join_instructions(launcher: BaseLauncher, shows_invitation: bool) -> str:
    """Return what the run waits for, and the command with which a machine joins it."""
    job = launcher.job
    members = _members(job)
    hosts = ", ".join(job.hosts)
    if starts_all_machines(job):
        if hosts:
            return f"{launcher.folder} trains here, and over ssh on {hosts}."
        return f"{launcher.folder} runs {members} on this host."
    how = _how_to_join(launcher, shows_invitation)
    if job.command:
        here = "including this machine's" if job.ddp else "including this one"
        if hosts:
            return f"{launcher.folder} trains on {members}, {here}, and {hosts} over ssh. On each further machine {how}"
        return f"{launcher.folder} trains on {members}, {here}. On each other machine {how}"
    if not (launcher.script.path or launcher.script.module):
        how += "\nIf the script calls paceline.join() itself, start it with `python script.py` instead."
    return f"{launcher.folder} waits for {members}. On each machine {how}"


def _members(job: Job) -> str:
    """Return what a job trains on, such as "1 to 4 machines"."""
    if job.ddp:
        return plural(job.workers, "rank")
    if job.is_pooled:
        machines = f"{job.machines} machines"
        return f"{job.fewest_machines} to {machines}" if job.has_elastic_machines else machines
    is_elastic = job.max_workers > job.workers
    workers = f"{job.workers} to {job.max_workers} workers" if is_elastic else plural(job.workers, "worker")
    return f"{workers} of {job.machines} machines each" if job.machines > 1 else workers


def _how_to_join(launcher: BaseLauncher, shows_invitation: bool) -> str:
    job = launcher.job
    script = launcher.script
    if job.offer_project and (job.script or job.command):
        command = "paceline join --fetch"
        place = "any folder"
    elif job.command:
        command = "paceline join"
        place = "a copy of this folder"
    else:
        file = os.path.relpath(script.file) if script.path else script.module or "script.py"
        command = f"paceline join {file}:{script.name or 'train'}"
        place = "the script's folder"
    if not shows_invitation:
        return f"run `{command}`, with {VARIABLE} set to the output of `paceline invite {launcher.folder}` here"
    invited = shlex.quote(launcher.invitation) if "[" in launcher.invitation else launcher.invitation
    return f"run this in {place}:\n\n    {VARIABLE}={invited} {command}\n"


def with_default_saving(job: Job) -> Job:
    """Turn on automatic checkpoints, unless the job says otherwise."""
    with contextlib.suppress(JobError):  # Gossip has no checkpoints.
        return job if job.names_save_every else jobs.job(job, save_every="auto")
    return job


def server_launcher(
    job: Job | str | os.PathLike[str] | None,
    progress: bool = True,
    wait_s: float = math.inf,
    on_ready: Callable[[Launcher], object] = lambda _: None,
    resume: str | os.PathLike[str] = "",
    new_invitation: bool = False,
    **settings: Any,
) -> Launcher:
    """Return a launcher that starts no workers."""
    if resume and job is None:
        job = Run(resume).job
    base = job if isinstance(job, Job) or job is None else jobs.load(job)
    resolved = jobs.job(base, **settings)
    resolved = with_default_saving(jobs.job(resolved, listen=resolved.listen or LISTEN))
    script = Script()
    if resolved.script:
        with contextlib.suppress(ScriptError):  # Usually only the workers need the script.
            script = parse(resolved.script)
    folder = Path(resume) if resume else None
    return Launcher(
        resolved,
        script,
        [script.file, *resolved.argv],
        progress,
        0,
        wait_s,
        on_ready,
        resume=folder,
        new_invitation=new_invitation,
    )
