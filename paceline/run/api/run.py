"""`paceline run`, and `paceline join` to such a run. Neither process trains, so neither imports PyTorch."""

import contextlib
import functools
import json
import logging
import os
import secrets
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline import job as jobs
from paceline.client.join_handshake import find_leader
from paceline.errors import JobError, PacelineError
from paceline.job import Job
from paceline.launching import detach
from paceline.launching.cluster import invitation
from paceline.launching.machine_options import MachineOptions
from paceline.launching.processes.interpreter import FOLLOWER, REJOINING
from paceline.launching.program import command
from paceline.launching.program.channel import Assignment
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.program.copies import Copies
from paceline.launching.project.rules import OVER_SSH, STARTED_IN
from paceline.launching.project.versions import report_version_differences
from paceline.launching.script.loading import Script
from paceline.launching.socket_folder import socket_folder
from paceline.monitor.live.terminal_output import MergedErrors
from paceline.supervisor.lifeline import exit_when_closed
from paceline.utils import signals

if TYPE_CHECKING:
    from paceline.launching.ssh.remote_hosts import RemoteHosts
    from paceline.run.launcher.launcher import Launcher

logger = logging.getLogger(__name__)

POLL_S = 0.1

SEED_BITS = 31
"""NumPy takes seeds below 2**32, and programs add their rank or epoch to one."""

REPEATED = {REJOINING, FOLLOWER}
"""These mark the further processes and the restarts of a `paceline join` that runs a train function."""

EXAMPLE = "paceline run --machines 2 -- python train.py"


def program_launcher(
    job: Job,
    machine: MachineOptions,
    on_ready: Callable[[Launcher], object],
    resume: str,
    new_invitation: bool,
    remote: RemoteHosts,
) -> Launcher:
    """Return a launcher that serves `job`, and runs its command: once with `listen` or `hosts`, else in every place.

    Run it inside a `with` block of `remote`.

    Raises:
        JobError, ScriptError: The run cannot start. No process has been started.
    """
    # `paceline join` starts its program sooner without these.
    from paceline.launching.cluster import requeue
    from paceline.run.api.serve import with_default_saving
    from paceline.run.launcher.launcher import Launcher, check_process_count
    from paceline.run.launcher.local_programs import LocalPrograms

    if not job.command:
        fix = "continue it with `paceline train` or `serve`" if resume else f"give it after `--`, as in `{EXAMPLE}`"
        raise JobError(f"{resume or 'the job'} has no command", fix)
    command.resolve(job.command)
    try:  # Local copies join too.
        jobs.job(job, listen=job.listen or invitation.LISTEN, network="", link="auto")
    except JobError as error:
        raise JobError(error.what.replace(f'listen = "{invitation.LISTEN}"', "`paceline run`"), error.fix) from None
    places = job.workers * job.machines
    count = (machine.devices or 1) if job.listen or job.hosts else places
    if machine.devices and not (job.hosts or (job.listen and count <= places)):
        fix = "add --listen and enough --machines. Without --listen, all of them run here and take the GPUs in turn"
        raise JobError(f"--devices offers {machine.devices} of this host's GPUs to a run with {places} places", fix)
    check_process_count(count, job.shards)
    job = with_default_saving(job)
    attempt = requeue.identify(job, os.environ)  # A scheduler repeats the command, which has no drawn seed.
    return Launcher(
        _with_seed(job, Path(resume) if resume else requeue.continued_folder(job, attempt)),
        Script(),
        [],
        progress=True,
        local_workers=0,
        wait_s=float("inf"),
        on_ready=on_ready,
        resume=Path(resume) if resume else None,
        new_invitation=new_invitation,
        attempt=attempt,
        programs=LocalPrograms(count, _join_options(job, machine), remote if job.hosts else None),
    )


def _with_seed(job: Job, continued: Path | None) -> Job:
    """Give a job without a seed that of the run which it continues, or else a new one, as the plain command would get.

    Several workers take their order of examples from the job's seed. A new one would change a seeded program's result.
    """
    if job.names_seed:
        return job
    if continued is not None and (continued / "job.toml").exists():
        return jobs.job(job, seed=jobs.load(continued / "job.toml").seed)
    return jobs.job(job, seed=secrets.randbits(SEED_BITS)) if job.is_pooled else job


def join_if_command(
    words: Sequence[str],
    rank: int,
    split: Mapping[str, Any],
    machine: MachineOptions,
    mirror: str,
    join_check: Callable[[Assignment, Callable[[Assignment], None]], None],
) -> bool:
    """Run `paceline join [WHERE] [COMMAND...]` to its end if the run has a command, and otherwise return False.

    Args:
        join_check: Takes over if the run is part of `paceline check`.

    Raises:
        PacelineError: The run is unreachable, or the program could not start, has failed or was stopped.
    """
    host_number = int(os.environ.pop(OVER_SSH, "") or 0)
    is_over_ssh = host_number > 0
    if is_over_ssh:
        exit_when_closed()  # The ssh agent holds the other end of standard input. The program's copies then end too.
    where = words[0] if words and not is_over_ssh and invitation.is_run_location(words[0]) else ""
    own = words[1:] if where else words
    has_runs_files = is_over_ssh or STARTED_IN in os.environ
    if (_names_train_function(own) and not has_runs_files) or REPEATED & os.environ.keys():
        return False

    invited = invitation.find_for_this_host(where)
    table = find_leader(invited.address, invited.token, "").job
    if not table.get("command"):
        if not os.path.isfile(where):
            os.environ[invitation.VARIABLE] = str(invited)  # Finding it has removed it, or has prompted for it.
        return False

    job = jobs.job(**table)
    _check_join_flags(job, rank, split, machine, mirror)
    report_version_differences(invited)
    if job.ddp:
        from paceline.ddp.launcher import join_ddp  # Other runs start their program sooner without it.

        join_ddp(job, invited, own, machine, host_number)
        return True

    options = _join_options(job, machine) | {"rank": rank, "mirror": mirror and os.path.abspath(mirror)}
    job = jobs.job(job, command=list(own or job.command))
    command.check_joined(job.command, typed=job.command, is_own=bool(own))
    logger.info("running `%s`", command.shown(job.command))
    assignment = Assignment(str(invited), jobs.to_table(job), is_local=False, options=options)
    supervise = functools.partial(_supervise, count=machine.devices or 1)
    if CheckPlan.of_job(table) is None:
        supervise(assignment)
    else:
        join_check(assignment, supervise)
    return True


def _names_train_function(words: Sequence[str]) -> bool:
    """Return whether the words of `paceline join` begin with a target such as `train.py:fit`, and not a command."""
    first = words[0] if words else ""
    return ":" in first or (first.endswith(".py") and not os.path.isfile(first))


def _check_join_flags(job: Job, rank: int, split: Mapping[str, Any], machine: MachineOptions, mirror: str) -> None:
    """Raise JobError for a flag of `paceline join` that a run of a command cannot follow."""
    has_rank = rank >= 0
    if job.ddp and (split or mirror or has_rank):
        raise JobError("--rank, --mirror or a split was given for a run with --ddp", "leave it out")
    # Only a worker of one process can ask for a rank. Rank 0 is the copy on the first machine.
    may_choose_rank = job.machines == 1 and not machine.devices and rank != 0
    if split or (has_rank and not may_choose_rank):
        given = ", ".join(split) or f"rank = {rank}"
        raise JobError(f"{given} was given, but `paceline run` arranges its machines itself", "leave it out")


def _supervise(assignment: Assignment, count: int) -> None:
    """Pass on the copies' output and this process's signals. Raise the error of the first copy that fails."""
    events = signals.EventQueue[int]()
    merged = MergedErrors()
    ready = detach.ReadySignal()
    run = _run_in_this_folder(assignment)

    with (
        events.listening(signal.SIGINT, signal.SIGINT),
        events.listening(signal.SIGTERM, signal.SIGTERM),
        socket_folder() as folder,
        contextlib.closing(Copies(assignment, count, Path(folder), Path(folder), merged.show, run=run)) as copies,
    ):
        while copies.is_running:
            if number := events.get(POLL_S):
                copies.send_signal(number)
            copies.poll()
            if copies.first.trainer:
                ready.send()
    if copies.error is not None:
        raise copies.error


def _run_in_this_folder(assignment: Assignment) -> Path | None:
    """Return the run's folder if it was started where this machine works, whose copies then share the files."""
    token = invitation.Invitation.read(assignment.invitation).token
    for file in Path(assignment.job["runs"]).glob(f"*/{invitation.FILE}"):
        with contextlib.suppress(OSError, ValueError, LookupError, PacelineError):  # It is another user's run.
            started_in = json.loads(file.with_name("environment.json").read_bytes())["cwd"]
            if started_in == os.getcwd() and invitation.Invitation.read(file.read_text().strip()).token == token:
                return file.parent.absolute()
    return None


def _join_options(job: Job, machine: MachineOptions) -> dict[str, Any]:
    """Return the options for each copy. Folders are absolute, because a program may change its directory."""
    if job.machines > 1:
        return {"memory": machine.memory_bytes, "stage_folder": str(machine.stages)}
    if machine.memory_bytes or machine.stage_folder:
        raise JobError("--memory or --stage-folder for a run without machines", "leave it out, or use --machines 2")
    return {}
