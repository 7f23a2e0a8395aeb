"""`paceline run [settings] -- COMMAND`."""

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from paceline.cli.shared import Json, Resume, Sets, plain_console
from paceline.cli.training import Detach, NewInvitation, job_from_arguments, show_run
from paceline.errors import JobError
from paceline.utils.log import notice
from paceline.utils.user_input import read_toml

if TYPE_CHECKING:
    from paceline.job import Job
    from paceline.launching.machine_options import MachineOptions
    from paceline.run.launcher.launcher import Launcher

DEFAULT_MACHINES = 2


def run(
    job_file: str = "",
    /,
    *,
    devices: Annotated[
        str | None, Parameter(help="How many of this machine's GPUs train: all with --hosts, or one with --listen.")
    ] = None,
    memory: Annotated[str | None, Parameter(help="Memory for training on each device here, as 8GB.")] = None,
    resume: Resume = "",
    new_invitation: NewInvitation = False,
    detach: Detach = False,
    set_: Sets = None,
    json_: Json = False,
) -> int:
    """Run a training command on several machines: `paceline run --machines 2 -- python train.py`.

    A program that uses Trainer, accelerate or Lightning needs no change. Without --hosts or --listen, all copies
    run here. Most runs need only these flags:

    ```text
    --machines N        Train as one process would, on N machines (default: 2).
    --workers N         Or give N workers a whole batch each, as DDP does.
    --ddp               With --workers: run a program written for torchrun.
    --hosts A,B         Start the other machines over ssh, as gpu2,me@far:2222.
    --send PATH         Send them this data, although git ignores it.
    --env NAME          Send this secret variable to the hosts.
    --listen HOST:PORT  Let other machines join with `paceline join`.
    --offer-project     Let them fetch this folder.
    --devices N         Use so many of this machine's GPUs, or all.
    --preset auto       Hide a slow link, which changes the result slightly.
    --name NAME         Keep the run in runs/NAME.
    --resume runs/NAME  Continue a run from its newest checkpoint.
    --detach            Continue in the background.
    ```
    """
    from paceline.cli import background
    from paceline.launching.machine_options import MachineOptions

    machine = MachineOptions.parse(memory, "", devices)
    job = _job(job_file, set_ or [], resume, machine.devices or 1)
    if job.ddp and resume:
        fix = "start the command again, with the program's own option to resume"
        raise JobError(f"--resume {resume}: with --ddp, paceline saves no checkpoints", fix)
    if detach:
        flags = {"resume": resume, "new-invitation": new_invitation, "json": json_}
        logs = Path(resume, "log") if resume else Path(job.runs)
        return background.serve(job_file, flags | {"devices": devices, "memory": memory}, set_ or [], logs, "run")
    if job.ddp:
        _run_ddp(_with_hosts(job, job_file, set_ or [], resume, 0), machine, json_)
        return 0
    with _launching(job, job_file, set_ or [], resume, new_invitation, machine) as launcher:
        if launcher.job.workers > 1 and not resume:
            notice(f"each worker takes the program's batch, as under DDP, so a step has {launcher.job.workers} of them")
        finished = launcher.run()
    show_run(finished, json_)
    if not json_ and launcher.programs is not None and os.path.isdir(output := launcher.programs.output):
        shown = os.path.relpath(output) if Path(output).is_relative_to(Path.cwd()) else output
        plain_console().print(f"The program's own output is in {shown}", markup=False, highlight=False, soft_wrap=True)
    return 0


@contextlib.contextmanager
def _launching(
    given: Job, job_file: str, sets: list[str], resume: str, new_invitation: bool, machine: MachineOptions
) -> Iterator[Launcher]:
    """Prepare the hosts of the job as it was `given`, and provide the launcher for the GPUs that they have."""
    from paceline.cli import background
    from paceline.launching.ssh.remote_hosts import RemoteHosts, check_places
    from paceline.run.api.run import program_launcher
    from paceline.run.launcher import counting

    announce = background.serve_announcer()
    places = counting.fixed_places(given, set(_given(job_file, sets)), _is_stored(job_file, resume))
    fewest = (machine.devices or 1) + len(given.hosts)
    # What is wrong with any number of GPUs is refused before an installation that may take minutes.
    job = _with_hosts(given, job_file, sets, resume, max(fewest, places or 0) if given.hosts else fewest)
    remote = RemoteHosts(job, resume)
    if job.hosts:
        check_places(job, fewest, may_grow=True)
    launcher = program_launcher(job, machine, announce, resume, new_invitation, remote)
    with remote:
        if job.hosts:
            own = remote.use_gpus(machine.devices, places, 1 if job.machines > 1 else job.parallel.ranks)
            count = own + sum(remote.copies)
            job = _with_hosts(given, job_file, sets, resume, count)
            check_places(job, count)
            launcher = program_launcher(job, replace(machine, devices=own), announce, resume, new_invitation, remote)
        yield launcher


def _run_ddp(job: Job, machine: MachineOptions, as_json: bool) -> None:
    from paceline.cli import background
    from paceline.ddp.launcher import DdpLauncher
    from paceline.monitor.report.summary_tables import print_text
    from paceline.monitor.watch.formatting import ranks_summary
    from paceline.monitor.watch.monitor import Monitor
    from paceline.store.events.best_effort_file import to_json

    launcher = DdpLauncher(job, machine, background.serve_announcer())
    launcher.run()
    finished = Monitor(launcher.folder).complete()
    if as_json:
        print(to_json(finished))
    else:
        print_text(plain_console(), ranks_summary(finished))


def _job(job_file: str, sets: list[str], resume: str, devices: int = 1) -> Job:
    """Build the job. Without `machines`, `workers` or `ddp`, it has machines, which keep the program's batch."""
    from paceline.config import values
    from paceline.run.launcher import counting

    if resume and not job_file:
        return job_from_arguments(job_file, sets, resume)
    given = _given(job_file, sets)
    for key in given.keys() & {"nproc_per_node", "nnodes", "num_processes"}:
        fix = "give the number of ranks as --ddp --workers N, or put that launcher and its flags after `--`"
        raise JobError(f"--{key} is a flag of another launcher", fix)
    if "workers" in given or given.get("ddp"):
        return _build(job_file, sets)
    if resume and "machines" not in given:
        stored = job_from_arguments("", [], resume)
        keys = ("machines", "fewest_machines", "workers", "most_workers")
        return _build(job_file, [*(f"{key}={getattr(stored, key)}" for key in keys), *sets])

    hosts = values.convert("hosts", list[str], given.get("hosts", []))
    count = max(devices + len(hosts), counting.machines_of_way(given)) if hosts else DEFAULT_MACHINES
    if not resume:  # The launcher compares the settings of a resumed run with the saved ones.
        _check_mode(job_file, sets, given, count)
    job = _build(job_file, sets if "machines" in given else [f"machines={count}", *sets])
    return job if job.machines > 1 else _build(job_file, [*sets, "workers=1"])


def _given(job_file: str, sets: list[str]) -> dict[str, Any]:
    """Return the settings that this command names, in its job file or as flags."""
    from paceline import job as jobs

    has_file = job_file.lower().endswith(".toml")
    return jobs.with_sets(read_toml(job_file, "job file") if has_file else {}, tuple(sets))


def _build(job_file: str, sets: list[str]) -> Job:
    from paceline import job as jobs

    return job_from_arguments(job_file, sets) if job_file else jobs.job(**jobs.with_sets({}, tuple(sets)))


def _check_mode(job_file: str, sets: list[str], given: Mapping[str, Any], default_count: int) -> None:
    """Raise JobError, with the right command, if a setting needs workers or another number of machines."""
    from paceline.run.launcher import modes

    machines = str(given.get("machines", default_count)).rpartition(":")[2].strip()
    workers = max(int(machines), 2) if machines.isdecimal() else default_count
    try:
        with_workers = _build(job_file, [*sets, "machines=1", f"workers={workers}"])
    except JobError:  # A setting needs machines or is invalid, which building the real job reports.
        return
    if settings := modes.needing_workers(with_workers):
        raise modes.refusal(with_workers, settings, workers)
    stages = with_workers.parallel.pipeline
    if "machines" not in given and not with_workers.hosts and stages not in (1, default_count):
        command = modes.command_of(with_workers, f"--machines {stages}")
        raise JobError(f"pipeline = {stages} needs {stages} machines, and the default is 2", f"use `{command}`")


def _with_hosts(job: Job, job_file: str, sets: list[str], resume: str, count: int) -> Job:
    """Fill in the settings that `hosts` implies for `count` copies of the program, unless the user has given them."""
    from paceline.run.launcher import counting

    return counting.with_hosts(job, set(_given(job_file, sets)), count, _is_stored(job_file, resume))


def _is_stored(job_file: str, resume: str) -> bool:
    return bool(resume) and not job_file.lower().endswith(".toml")
