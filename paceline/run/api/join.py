"""`paceline.join()` and `paceline join`: add this process to a run as a worker."""

import logging
import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

# Under `paceline run`, this import calls modules of paceline, so it must not begin while one of those is half imported.
import torch  # noqa: F401

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.errors import Interrupted, JobError, ScriptError, ServerLost, Suspended, WayTooLarge, WrongWay
from paceline.launching.cluster import invitation, launcher_environment
from paceline.launching.machine_options import MachineOptions
from paceline.launching.processes.interpreter import LAUNCHED
from paceline.launching.processes.spec import ProcessSpec
from paceline.launching.program import check_plan
from paceline.launching.program.channel import Channel
from paceline.launching.script.loading import load, parse, stop_loading, verify
from paceline.run.launcher.joined_program import join_program
from paceline.run.launcher.joined_worker import begin
from paceline.run.launcher.script_restart import RestartableJoin
from paceline.train.worker import Joined
from paceline.utils.phrases import plural

logger = logging.getLogger(__name__)


def join(
    where: str = "",
    *,
    rank: int = -1,
    devices: int | str | None = None,
    memory: int | str | None = None,
    stage_folder: str = "",
    mirror: str | os.PathLike[str] = "",
    **settings: Any,
) -> Joined:
    """Make this process a worker of a served run, or of a run under `paceline run`, torchrun, srun or mpirun.

    Call it before using any random numbers, or set a fixed seed first.
    The worker leaves the run when the script ends, fails or is interrupted.
    If its link to a served run drops, it reconnects for up to `reconnect_s` seconds. If the run has resumed from a
    checkpoint meanwhile, the training loop raises `ServerLost`, and a script that dies of that error is run again.

    Args:
        where: HOST:PORT, an invitation from `paceline invite`, or a file that holds one. A missing invitation is read
            from `PACELINE_INVITATION` or prompted for. Omit this under torchrun, srun or mpirun.
        rank: The rank to take, replacing any worker that holds it. By default, any free rank.
        devices: With `machines`, how many of this host's GPUs to offer, or "all". Each counts as one machine. With
            several, the script runs again for each, and this process exits with their code instead of returning.
        memory: With `machines`, the model's memory on each device, such as "8GB". By default, what is free.
        stage_folder: With `machines`, where this machine saves its stage. The default is `runs/.stages`.
        mirror: A folder that gets a copy of each checkpoint, from which this machine can resume the run.
        **settings: Fields of `Job`, such as `when="ssp:3"`. A served run accepts only `parallel` and its keys, such as
            `fsdp=2`, which split this worker's model. Without a launcher, each further rank reruns the script.

    Returns:
        The worker, which is also a context manager.

    Raises:
        AddressError: The run cannot be reached.
        AuthError: The invitation is missing or wrong.
        JobError: The settings are invalid, or were given for a served run.
        NoPlace: The run is full or has ended.
    """
    _reject_child_process()
    if Channel.of_this_process() is not None:
        given = {"where": where, "rank": rank >= 0, "devices": devices, "memory": memory, "stage_folder": stage_folder}
        if names := [*(name for name, value in (given | {"mirror": mirror}).items() if value), *settings]:
            raise JobError(f"join() got {', '.join(names)} under `paceline run`", "give settings to that command")
        return _join_command()
    if (
        not where
        and invitation.VARIABLE not in os.environ
        and (ranks := launcher_environment.find(os.environ)) is not None
    ):
        if mirror:
            raise JobError(
                "mirror was given for a run that its launcher starts", "put `runs` on shared storage instead"
            )
        if devices is not None:
            raise JobError(f"devices = {devices!r} for a run whose launcher starts each process", "leave it out")
        from paceline.run.launcher import external_launcher  # Only this case needs the code of the servers.

        return external_launcher.join(ranks, jobs.job(**settings))
    if others := [key for key in jobs.canonical_keys(settings) if key != "parallel" and not jobs.is_parallel_key(key)]:
        what = f"join() got {', '.join(others)} for a run that is served elsewhere"
        raise JobError(what, f"pass settings to `paceline serve`, or {invitation.TORCHRUN_HINT}")
    options = MachineOptions.parse(memory, stage_folder, devices)
    joining = RestartableJoin(where, rank, settings, options, os.fspath(mirror))
    joining.restart_at_exit()
    _announce(joining.joined.slot.spec)
    return begin(joining.joined, on_exit_error=joining.restart_after)


def run(
    words: Sequence[str],
    rank: int = -1,
    split: Mapping[str, Any] | None = None,
    options: MachineOptions | None = None,
    mirror: str = "",
) -> int:
    """Run `paceline join [WHERE] [SCRIPT:FUNCTION] [ARGUMENT...]`, and return its exit code."""
    rest = list(words)
    where = rest.pop(0) if rest and invitation.is_run_location(rest[0]) else ""
    target = rest.pop(0) if rest else ""
    script = parse(target) if target else None
    if script is not None:
        verify(script)
    joining = RestartableJoin(where, rank, split or {}, options or MachineOptions(), mirror)
    spec = joining.joined.slot.spec
    _announce(spec)
    job = spec.to_job()
    script = script or parse(job.script)
    sys.path[:] = script.search_path(sys.path)
    sys.argv[:] = [script.file, *(rest or job.argv)]
    interrupts = Interrupts()
    try:
        joining.joined.run(lambda: load(script), interrupts)
    except (ServerLost, Suspended, Interrupted, WayTooLarge, WrongWay) as lost:
        if not interrupts.was_received:
            joining.restart_after(lost)
        raise
    return 130 if interrupts.was_received else 0


def _join_command() -> Joined:
    """Return the worker of a process that `paceline run` or `paceline check` has started."""
    worker: Joined = (check_plan.join or join_program)()
    return worker


def _reject_child_process() -> None:
    """Keep processes that merely load the script, such as DataLoader workers, from joining."""
    stop_loading()
    is_copy = getattr(multiprocessing.current_process(), "_inheriting", False)
    if os.environ.get(LAUNCHED) or is_copy:
        fix = 'call it once, in the script, and put it under if __name__ == "__main__":'
        raise ScriptError("join() was called in a process that the script has started", fix)


def _announce(spec: ProcessSpec) -> None:
    job = spec.to_job()
    if job.is_pooled:
        logger.info("joined %s as machine %d", spec.folder, spec.rank)
    elif job.machines > 1:
        logger.info("joined %s as machine %d of worker %d", spec.folder, spec.rank, spec.index)
    if spec.rank or job.machines > 1:
        return
    least = job.workers
    workers = plural(least, "worker")
    logger.info("joined %s as worker %d; training begins with %s", spec.folder, spec.index, workers)
