"""Refuse settings that need another mode, and show the command that has it.

Only `machines`, `workers` and `ddp` choose the mode, because each worker takes the program's whole batch. These rules
are not part of a job's validation, since a stored run may have such settings, and must still open and resume.
"""

import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from paceline import job as jobs
from paceline.errors import JobError
from paceline.job import Job
from paceline.store.run import Run

OF_WORKERS = (
    "most_workers", "when", "via", "every", "outer", "parts", "delay", "mix", "merge", "assignment",
    "scheduler_steps", "piece_bytes", "lanes", "overlap", "link_bits_per_s", "codec_down",
)  # fmt: skip
"""These arrange several workers, or their links to the servers, unless they have their default values."""

OF_SPLIT_WORKERS = ("fsdp", "tensor", "tensor_plan")
"""The keys of `parallel` that machines do not have."""

MODE_KEYS = ("machines", "fewest_machines", "workers")
"""The settings that the mode's flags replace in a suggested command."""

SWITCHES = ("offer_project", "ddp")


def needing_workers(job: Job) -> list[str]:
    """Return the job's settings that do not act between the machines of one worker, with their values.

    >>> needing_workers(Job(every=8, when="bsp", on_failure="continue"))
    ['every = 8', 'on_failure = continue']
    """
    default = Job()
    changed = [key for key in OF_WORKERS if getattr(job, key) != getattr(default, key)]
    # A backend changes further settings itself, which the user has not given.
    found = [f"{key} = {jobs.shown(getattr(job, key))}" for key in changed if key not in job.exchange.settle(job)]
    if job.shards > 1:
        found.append(f"servers = {jobs.shown(job.servers)}")
    if job.on_failure == "continue":
        found.append("on_failure = continue")
    if job.link in ("shm", "unix"):
        found.append(f"link = {job.link}")
    split = job.parallel.to_table()
    return found + [f"{key} = {split[key]}" for key in OF_SPLIT_WORKERS if key in split]


def check(job: Job, resume: Path | None = None) -> None:
    """Raise JobError if the job's machines have a setting without effect, unless the resumed run was saved with it."""
    if not job.is_pooled:
        return
    if job.on_failure == "restart" and not any(job.saves) and resume is None:
        what = 'on_failure = "restart" cannot replace a lost machine without checkpoints'
        raise JobError(what, "set save_every, or leave on_failure out")
    found = needing_workers(job)
    if found and resume is not None:
        saved = needing_workers(Run(resume).job)
        found = [each for each in found if each not in saved]
    if found:
        raise refusal(job, found, workers=job.machines)


def refusal(job: Job, settings: list[str], workers: int) -> JobError:
    """Return the error for these `settings` on machines. It shows the job's command for so many `workers`."""
    verb, them = ("needs", "it") if len(settings) == 1 else ("need", "them")
    what = f"{', '.join(settings)} {verb} workers, but this run's machines train as one process"
    command = command_of(job, f"--workers {workers}")
    return JobError(what, f"leave {them} out, or use `{command}`. Each worker then takes the program's whole batch")


def command_of(job: Job, mode: str) -> str:
    """Return the command that starts the job, with the flags `mode` in place of its own mode.

    >>> command_of(jobs.job(machines=2, every=8, command=["python", "train.py", "a b"]), "--workers 2")
    "paceline run --workers 2 --every 8 -- python train.py 'a b'"
    """
    for_function = ["serve" if job.listen else "train", *filter(None, [job.script])]
    start = ["run"] if job.command else for_function
    arguments = job.command or job.argv
    rest = [*_flags(job), *(["--", *arguments] if arguments else [])]
    return f"paceline {shlex.join(start)} {mode} {shlex.join(rest)}".rstrip()


def _flags(job: Job) -> Iterator[str]:
    """Yield the flags for the settings that differ from their defaults, apart from the mode and the program."""
    default = Job()
    left_out = {*MODE_KEYS, "script", "argv", "command", *job.exchange.settle(job)}
    if job.save_every == "auto" and (job.command or job.listen):  # That is the default of `run` and `serve`.
        left_out.add("save_every")
    for key in (each.name for each in dataclasses.fields(Job) if each.name not in left_out):
        value = getattr(job, key)
        if value == getattr(default, key):
            continue
        flag = "--" + key.replace("_", "-")
        if key in SWITCHES:
            yield flag
        elif key == "parallel":
            split = value.to_table()
            if job.machines > 1 and not (job.parallel.shares or job.parallel.turns):
                split.pop("pipeline", None)  # The number of machines has set it.
            yield from _table_flags("--", {name.replace("_", "-"): item for name, item in split.items()})
        elif isinstance(value, dict):
            yield from _table_flags(f"{flag}.", value)
        else:
            yield from (flag, _typed(value))


def _table_flags(prefix: str, table: dict[Any, Any]) -> Iterator[str]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _table_flags(f"--parallel.{name}." if prefix == "--" else f"{prefix}{name}.", value)
        else:
            yield from (f"{prefix}{name}", _typed(value))


def _typed(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ",".join(map(str, value)) if isinstance(value, list) else jobs.shown(value)
