"""Derive a job's number of machines or workers from its `hosts`."""

from collections.abc import Set

from paceline import job as jobs
from paceline.errors import JobError
from paceline.job import Job
from paceline.launching.cluster.invitation import LISTEN


def with_hosts(job: Job, named: Set[str], devices: int, is_stored: bool) -> Job:
    """Fill in what `hosts` implies: the offer of the project, and the number of machines, or a resumed run's workers.

    Args:
        named: The settings that the user has given with this command. They stay as they are.
        devices: The number of copies of the program on this machine.
        is_stored: Whether the other settings come from the run that is resumed.

    Raises:
        JobError: A setting has no effect, or contradicts the number of hosts.
    """
    unused = sorted(named & {"remote_python", "remote_folder", "env"})
    if unused and not (job.hosts or is_stored):
        raise JobError(f"{unused[0]} = {getattr(job, unused[0])!r} without hosts", "add --hosts, or leave it out")
    if not job.hosts and not (is_stored and "hosts" in named):
        return job
    if "hosts" in named:
        job = _with_new_hosts(job, named, is_stored)
    if job.ddp:  # Its ranks also depend on the command's launcher.
        return job

    count = devices + len(job.hosts)
    if named & {"machines", "workers", "most_workers"}:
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
