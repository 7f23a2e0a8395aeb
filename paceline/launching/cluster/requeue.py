"""Continue in the same run folder when a scheduler or launcher starts a job again.

Each attempt records its identity in the run folder, where the next one looks for it.
"""

import contextlib
import hashlib
import itertools
import logging
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from paceline import job as jobs
from paceline.config import migration
from paceline.errors import JobError
from paceline.job import Job
from paceline.launching.cluster.launcher_environment import RUN_ID, RankInfo
from paceline.store import folder_lock
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_types as ev
from paceline.store.events.reader import last
from paceline.store.run import make_or_reopen
from paceline.utils.atomic_files import atomic_write
from paceline.utils.user_input import read_toml

logger = logging.getLogger(__name__)

FILE = "attempt.json"

PLACEMENT = ("listen", "workers", "most_workers", "threads")
"""Settings that may change with the nodes that an attempt gets."""


class Attempt(msgspec.Struct, frozen=True):
    """One start of a job. Empty fields do not apply.

    `run_id` belongs to exactly one run, and is the default name of its folder. `agent` identifies a torchrun process.
    A `slurm_job` may hold many runs, which differ in their `settings` digest or in the order of their first start.
    """

    run_id: str = ""
    agent: str = ""
    slurm_job: str = ""
    requeues: int = 0
    settings: str = ""
    first_started_s: float = 0.0

    def continues(self, earlier: Attempt) -> bool:
        """Return whether both are attempts at the same run."""
        if self.run_id:
            return self.run_id == earlier.run_id
        if self.agent and self.agent == earlier.agent:
            return True
        is_requeued = self.slurm_job == earlier.slurm_job and self.requeues > earlier.requeues
        return is_requeued and self.settings == earlier.settings


def identify(job: Job, variables: Mapping[str, str], ranks: RankInfo | None = None) -> Attempt | None:
    """Describe this start of `job`. Return None if there is no scheduler or launcher that could repeat it."""
    slurm_job = variables.get("SLURM_JOB_ID", "")
    requeues = variables.get("SLURM_RESTART_COUNT", "")
    if ranks is None and not slurm_job:
        return None
    run_id = agent = ""
    if ranks is not None:
        run_id = variables.get(RUN_ID) or (ranks.run if ranks.launcher == "srun" else "")
        # torchrun's log folder has a random name. Its run id does not serve, because users reuse a fixed --rdzv-id.
        agent = variables.get("TORCHELASTIC_ERROR_FILE", "").rpartition("/attempt_")[0]
    digest = _digest(jobs.to_table(job))
    return Attempt(run_id, agent, slurm_job, int(requeues) if requeues.isdecimal() else 0, digest, time.time())


def _digest(table: Mapping[str, Any]) -> str:
    settings = sorted(item for item in table.items() if item[0] not in PLACEMENT)
    return hashlib.sha256(ascii(settings).encode()).hexdigest()


@contextlib.contextmanager
def open_folder(
    job: Job, resume: Path | None, attempt: Attempt | None, is_served: bool = False
) -> Iterator[tuple[Path, str]]:
    """Like `make_or_reopen`, but without `resume`, continue in the folder of an earlier attempt if there is one."""
    if attempt is not None and resume is None:
        job, resume, attempt = _locate(job, attempt)
    with make_or_reopen(job, resume, is_served) as (folder, checkpoint):
        if attempt is not None:
            _record(folder, attempt)
        yield folder, checkpoint


def continued_folder(job: Job, attempt: Attempt | None) -> Path | None:
    """Return the folder of an earlier attempt at this run, if there is one."""
    return None if attempt is None else _earlier_folder(job, attempt)


def _locate(job: Job, attempt: Attempt) -> tuple[Job, Path | None, Attempt]:
    """Return the job with its folder's name, the folder to resume if any, and the attempt to record.

    The files of an earlier attempt without a checkpoint are moved aside. Raises JobError if that fails.
    """
    folder = _earlier_folder(job, attempt)
    if folder is None:
        if attempt.requeues and any(job.saves):
            logger.warning("the job was requeued, but %s has no earlier attempt at this run: starting anew", job.runs)
        return jobs.job(job, name=job.name or attempt.run_id), None, attempt
    job = jobs.job(job, name=folder.name)
    attempt = msgspec.structs.replace(attempt, first_started_s=_read(folder).first_started_s)
    if checkpoint_folder.any_saved(folder):  # A damaged one counts, so that resuming reports it.
        logger.warning("resuming %s, which an earlier attempt at this job saved", folder)
        return job, folder, attempt
    logger.warning("an earlier attempt saved no checkpoint: starting again, with its files in %s", _move_aside(folder))
    return job, None, attempt


def _record(folder: Path, attempt: Attempt) -> None:
    """Mark the folder as this attempt's."""
    try:
        with atomic_write(folder / FILE) as temporary:
            temporary.write_bytes(msgspec.json.encode(attempt))
    except OSError as error:
        logger.warning("a requeued job may not find this run: %s", error)


def _earlier_folder(job: Job, attempt: Attempt) -> Path | None:
    if name := job.name or attempt.run_id:
        folder = Path(job.runs) / name
        earlier = _read_updated(folder, job, attempt)
        is_repeated = earlier.settings == attempt.settings and _was_preempted(folder)
        is_named_by_id = not job.name and (folder / "events").is_dir()
        return folder if is_named_by_id or is_repeated or attempt.continues(earlier) else None
    attempts = {file.parent: _read_updated(file.parent, job, attempt) for file in Path(job.runs).glob(f"*/{FILE}")}
    folders = [folder for folder, earlier in attempts.items() if attempt.continues(earlier)]
    # The run that this torchrun has already begun comes before those of the job that are still waiting.
    return min(
        folders, key=lambda at: (attempts[at].requeues < attempt.requeues, attempts[at].first_started_s), default=None
    )


def _read(folder: Path) -> Attempt:
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / FILE).read_bytes(), type=Attempt)
    return Attempt()


def _read_updated(folder: Path, job: Job, attempt: Attempt) -> Attempt:
    """Read an attempt. If an older release recorded it for the same settings, give it their digest of today."""
    earlier = _read(folder)
    with contextlib.suppress(JobError):
        stored = read_toml(folder / "job.toml", "job file")
        if earlier.settings == _digest(migration.as_stored(jobs.to_table(job), stored)):
            return msgspec.structs.replace(earlier, settings=attempt.settings)
    return earlier


def _was_preempted(folder: Path) -> bool:
    end = last(folder / "events" / "launcher.jsonl", ev.End)
    return end is not None and end.status == "suspended"


def _move_aside(folder: Path) -> Path:
    names = (folder.with_name(f"{folder.name}.attempt-{number}") for number in itertools.count(1))
    aside = next(name for name in names if not name.exists())
    try:
        with folder_lock.locked(folder):  # The earlier attempt may still be running.
            folder.rename(aside)
        for name in (FILE, folder_lock.FILE):
            (aside / name).unlink(missing_ok=True)
    except OSError as error:
        raise JobError(f"cannot move the earlier attempt's folder: {error}", f"remove {folder}") from None
    return aside
