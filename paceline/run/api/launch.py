"""`paceline.launch()`: run a train function on several workers."""

import json
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from paceline import job as jobs
from paceline.errors import ScriptError
from paceline.job import Job
from paceline.launching.cluster import launcher_environment
from paceline.launching.processes.interpreter import LAUNCHED
from paceline.launching.script import globals_transfer
from paceline.launching.script.loading import from_function, load, parse, stop_loading, verify
from paceline.run.launcher.launcher import Launcher, refuse_command
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.store.run import Run
from paceline.utils.log import notice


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
    """Train with worker and server processes on this host.

    Under torchrun, srun or mpirun, each rank becomes one worker, and only rank 0 returns.

    Args:
        train: A function that takes the worker, a path such as `"script.py:train"`, or a `Job` that names its script.
        job: The settings of the run.
        progress: Show live progress and the workers' output.
        debug: Run a single worker in this process, so that `breakpoint()` works.
        resume: A run folder to resume from its newest checkpoint. Its saved settings are the default `job`,
            including the script's arguments. A function that took those from the command line takes the current one.
        **settings: Fields of `Job` that override `job`, such as `workers=4, when="ssp:3"`.

    Returns:
        The finished run.

    Raises:
        JobError, ScriptError, AddressError: The run cannot start. No process has been started.
        TrainError: The script raised an exception.
        WorkerLost, ServerLost, TimedOut: A process failed or stopped responding.
        ModelError, OptimizerError, DataError: The script prepared an object that the job does not support.
        NonFiniteError: Training diverged.
    """
    stop_loading()
    if os.environ.get(LAUNCHED):
        fix = 'call it once, in the script, and put it under if __name__ == "__main__":'
        raise ScriptError("launch() was called in a process that launch() has started", fix)
    notice.cache_clear()  # A second run in a notebook shows its warnings too.
    if isinstance(train, Job):
        return launch(train.script, train, progress=progress, debug=debug, resume=resume, **settings)
    ranks = launcher_environment.find(os.environ)
    if resume and job is None and (ranks is None or ranks.rank == 0):
        job = Run(resume).job
        # A function's own command line replaces that of its earlier start, but not arguments that it was given.
        if not isinstance(train, str) and (ranks is not None or _took_command_line(Path(resume))):
            job = jobs.job(job, argv=[])
    resolved = jobs.job(job, **settings)
    refuse_command(resolved, resume)
    if debug:
        from paceline.run.launcher.threads import launch_debug

        return launch_debug(train, resolved, Path(resume) if resume else None)
    if isinstance(train, str):
        script = parse(train)
        verify(script)
        argv = [script.file, *resolved.argv]
    else:
        script = from_function(train)
        argv = [sys.argv[0], *(resolved.argv or sys.argv[1:])]
        if "seed" not in settings and job is None:
            resolved = jobs.job(resolved, seed=globals_transfer.seed(resolved.seed))
    resolved = jobs.job(resolved, script=str(script), argv=_as_stored(argv[1:]))
    if ranks is not None:
        from paceline.run.launcher import external_launcher

        request = external_launcher.LaunchRequest(resolved, script, argv, progress, os.fspath(resume))
        return external_launcher.launch(
            ranks, request, (lambda: load(script)) if isinstance(train, str) else (lambda: train)
        )
    return Launcher(resolved, script, argv, progress, resume=Path(resume) if resume else None).run()


def _as_stored(words: Sequence[str]) -> list[str]:
    return [os.fsencode(word).decode(errors="backslashreplace") for word in words]


def _took_command_line(folder: Path) -> bool:
    """Return whether a run began with the arguments of the process that launched it, rather than with `argv`."""
    try:
        command = json.loads((folder / "environment.json").read_bytes())["command"]
    except OSError, ValueError, KeyError:
        return False
    first = next(iter(replay(folder / "events" / "launcher.jsonl", ev.Job)), None)
    return first is not None and first.argv == _as_stored(command[1:])
