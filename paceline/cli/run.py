"""`paceline run [settings] -- COMMAND`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from paceline.cli.shared import Json, Resume, Sets, plain_console
from paceline.cli.training import Detach, NewInvitation, job_from_arguments, show_run
from paceline.errors import JobError
from paceline.log import notice
from paceline.user_input import read_toml

if TYPE_CHECKING:
    from paceline.job import Job
    from paceline.runtime.launch.machine_options import MachineOptions

SETTINGS_OF_WORKERS = {"workers", "most_workers", "when", "via", "every", "outer", "servers", "autotune"}
"""Without one of these, a run has two machines, which keep the program's batch and so its result."""


def run(
    job_file: str = "",
    /,
    *,
    devices: Annotated[
        str | None, Parameter(help="With --listen or --hosts: how many of this host's GPUs train, or all.")
    ] = None,
    memory: Annotated[str | None, Parameter(help="Memory for training on each device here, as 8GB.")] = None,
    resume: Resume = "",
    new_invitation: NewInvitation = False,
    detach: Detach = False,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Run a training command on several machines: `paceline run --machines 2 -- python train.py`.

    A program that uses Trainer, accelerate or Lightning needs no change. With --listen 0.0.0.0:7000, this machine is
    one of them, and the others use `paceline join`. With --hosts gpu2,me@rented:2222, it starts them over ssh.
    Without either, all run here. The default is --machines 2.
    For a program that is written for torchrun, use --ddp --workers 2.
    """
    from paceline.cli import background
    from paceline.runtime.api.run import program_launcher
    from paceline.runtime.launch.machine_options import MachineOptions
    from paceline.runtime.ssh.remote_hosts import RemoteHosts

    machine = MachineOptions.parse(memory, "", devices)
    job = _job(job_file, set_ or [], resume, machine.devices or 1)
    if job.ddp and resume:
        fix = "start the command again, with the program's own option to resume"
        raise JobError(f"--resume {resume}: with --ddp, paceline saves no checkpoints", fix)
    if detach:
        flags = {"resume": resume, "new-invitation": new_invitation, "json": json_}
        logs = Path(resume, "log") if resume else Path(job.runs)
        return background.serve(job_file, flags | {"devices": devices, "memory": memory}, set_ or [], logs, "run")
    job = _with_hosts(job, job_file, set_ or [], resume, machine.devices or 1)
    if job.ddp:
        _run_ddp(job, machine, json_)
        return 0
    remote = RemoteHosts(job, resume)
    launcher = program_launcher(job, machine, background.serve_announcer(), resume, new_invitation, remote)
    if job.workers > 1 and not resume:
        notice(f"each worker takes the program's batch, as under DDP, so a step has {job.workers} of them")
    with remote:
        finished = launcher.run()
    show_run(finished, json_)
    if not json_ and launcher.programs is not None and os.path.isdir(output := launcher.programs.output):
        shown = os.path.relpath(output) if Path(output).is_relative_to(Path.cwd()) else output
        plain_console().print(f"The program's own output is in {shown}", markup=False, highlight=False, soft_wrap=True)
    return 0


def _run_ddp(job: Job, machine: MachineOptions, as_json: bool) -> None:
    from paceline.artifacts.events.best_effort_file import to_json
    from paceline.artifacts.report.summary_tables import print_text
    from paceline.artifacts.watch.formatting import ranks_summary
    from paceline.artifacts.watch.monitor import Monitor
    from paceline.cli import background
    from paceline.runtime.ddp.launcher import DdpLauncher

    launcher = DdpLauncher(job, machine, background.serve_announcer())
    launcher.run()
    finished = Monitor(launcher.folder).complete()
    if as_json:
        print(to_json(finished))
    else:
        print_text(plain_console(), ranks_summary(finished))


def _job(job_file: str, sets: list[str], resume: str, devices: int = 1) -> Job:
    from paceline import job as jobs
    from paceline.config import values

    if job_file or resume:
        return job_from_arguments(job_file, sets, resume)
    settings = jobs.with_sets({}, tuple(sets))
    for key in settings.keys() & {"nproc_per_node", "nnodes", "num_processes"}:
        fix = "give the number of ranks as --ddp --workers N, or put that launcher and its flags after `--`"
        raise JobError(f"--{key} is a flag of another launcher", fix)
    if _is_for_workers(settings) or settings.get("ddp"):
        return jobs.job(**settings)
    hosts = values.convert("hosts", list[str], settings.get("hosts", []))
    machines = devices + len(hosts) if hosts else 2
    return jobs.job(**{"machines": machines} | settings)


def _is_for_workers(settings: Mapping[str, Any]) -> bool:
    """Return whether these settings ask for workers. With `hosts`, a split that machines can have spans the hosts."""
    from paceline import job as jobs
    from paceline.config.parallel import given_settings

    short_keys = {key: value for key, value in settings.items() if jobs.is_parallel_key(key)}
    if settings.get("hosts"):
        split = given_settings(settings.get("parallel")) | given_settings(short_keys)
        splits_each_worker = bool(split.keys() & {"fsdp", "tensor"})
    else:
        splits_each_worker = "parallel" in settings or bool(short_keys)
    return splits_each_worker or bool(settings.keys() & SETTINGS_OF_WORKERS)


def _with_hosts(job: Job, job_file: str, sets: list[str], resume: str, devices: int) -> Job:
    """Fill in the settings that `hosts` implies, unless the user has given them."""
    from paceline import job as jobs
    from paceline.runtime.ssh import counting

    has_file = job_file.lower().endswith(".toml")
    given = jobs.with_sets(read_toml(job_file, "job file") if has_file else {}, tuple(sets))
    is_stored = bool(resume) and not has_file
    return counting.with_hosts(job, set(given), _is_for_workers(given), devices, is_stored)
