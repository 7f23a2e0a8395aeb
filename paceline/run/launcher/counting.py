"""Derive a job's number of machines or workers from its `hosts`."""

from collections.abc import Mapping, Set
from typing import Any

from paceline import job as jobs
from paceline.config import parallel
from paceline.errors import JobError
from paceline.job import Job
from paceline.launching.cluster.invitation import LISTEN

NUMBERS = {"machines", "workers", "most_workers"}


def fixed_places(job: Job, named: Set[str], is_stored: bool) -> int | None:
    """Return the most copies of the program that the job takes, or None if their number follows the GPUs.

    The arguments are those of `with_hosts`.
    """
    has_way = job.machines > 1 and not job.parallel.automatic
    keeps_number = is_stored and (bool(job.listen) or "hosts" not in named)
    return job.max_workers * job.machines if named & NUMBERS or has_way or keeps_number else None


def machines_of_way(settings: Mapping[str, Any]) -> int:
    """Return the number of machines that a way in these settings spans, such as `turns = 2,1,1`, or else 1."""
    short = {key: value for key, value in settings.items() if jobs.is_parallel_key(key)}
    given = parallel.given_settings(settings.get("parallel")) | parallel.given_settings(short)
    way = parallel.Parallel(**{key: given[key] for key in ("turns", "shares", "pipeline") if key in given})
    return max(len(way.turns), len(way.shares), way.pipeline)


def with_hosts(job: Job, named: Set[str], count: int, is_stored: bool) -> Job:
    """Fill in what `hosts` implies: the offer of the project, and the number of machines, or a resumed run's workers.

    Args:
        named: The settings that the user has given with this command. They stay as they are.
        count: The number of copies of the program, here and on the hosts.
        is_stored: Whether the other settings come from the run that is resumed.

    Raises:
        JobError: A setting has no effect, or contradicts the number of hosts.
    """
    unused = sorted(named & {"remote_python", "remote_folder", "remote_devices", "send", "env"})
    if unused and not (job.hosts or is_stored):
        raise JobError(f"{unused[0]} = {getattr(job, unused[0])!r} without hosts", "add --hosts, or leave it out")
    if not job.hosts and not (is_stored and "hosts" in named):
        return job
    if "hosts" in named:
        job = _with_new_hosts(job, named, is_stored)
    if job.send and job.hosts and not job.offer_project:
        raise JobError(
            "--send with --no-offer-project", "leave one out: the files go into the host's copy of the project"
        )
    if job.ddp:  # Its ranks also depend on the command's launcher.
        return job

    if named & NUMBERS:
        # The user's number holds. But without `listen`, a range cannot grow beyond the hosts.
        is_too_wide = job.has_elastic_machines and job.fewest_machines <= count < job.machines
        return _recounted(job, count) if is_too_wide and job.hosts and not job.listen else job
    if is_stored:
        return job if job.listen else _recounted(job, count)
    return jobs.job(job, machines=count, fewest_machines=1 if _may_lose_machines(job) else 0, workers=1)


def _with_new_hosts(job: Job, named: Set[str], is_stored: bool) -> Job:
    """Offer the project if there are hosts, and undo what a resumed run's earlier hosts have implied."""
    if is_stored and job.listen == LISTEN and "listen" not in named:  # `_recounted` has set it.
        job = jobs.job(job, listen="")
    if "offer_project" not in named and (job.hosts or not job.listen):
        job = jobs.job(job, offer_project=bool(job.hosts))
    return job


def _may_lose_machines(job: Job) -> bool:
    saves = any(job.saves) or not job.names_save_every
    return saves and job.on_failure not in ("stop", "continue")


def _recounted(job: Job, count: int) -> Job:
    """Return the job for `count` copies of the program, where no other machine can join."""
    if job.machines == 1:
        is_in_range = job.workers <= count <= job.max_workers and job.hosts
        return job if is_in_range else jobs.job(job, workers=count, most_workers=0)
    if not job.is_pooled or count == job.machines:
        return job
    fewest = min(job.fewest_machines, count)
    if count < job.machines and (count == 1 or not job.parallel.automatic) and _may_lose_machines(job):
        # The checkpoint and a given split need the old number. A range lets fewer train, as after a loss, and with
        # `listen`, the run neither waits for the others nor starts them here.
        return jobs.job(job, machines=job.machines, fewest_machines=fewest or count, listen=LISTEN)
    return jobs.job(job, machines=count, fewest_machines=fewest if fewest < count else 0, workers=1)
