"""Keep in a run folder what its failed checks have decided: the precautions, and which checkpoints are suspect.

Server 0 calls `record`, and ends the run. Once no process can save another checkpoint, `remove_suspects` follows.
"""

import logging
import shutil
import tempfile
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.errors import SaveError
from paceline.protocol.findings import Precaution, Verdict
from paceline.store.checkpoints import checkpoint_folder
from paceline.utils.atomic_files import write_file

logger = logging.getLogger(__name__)

VERDICTS = "failed_checks.json"
"""Lists the verdicts of all failed checks. It outlasts the logs, which a restart rolls back."""

OPEN_VERDICT = "open_verdict.json"
"""Holds the latest verdict, for as long as the folder may still have checkpoints that it has found suspect."""

SUSPECT = "suspect"
"""Receives those checkpoints. No resume or export uses them."""


def record(run: Path, verdict: Verdict) -> None:
    """Store a verdict. If the disk refuses that, `remove_suspects` finds none."""
    try:
        write_file(run / VERDICTS, msgspec.json.encode([*read_verdicts(run), verdict]))
        write_file(run / OPEN_VERDICT, msgspec.json.encode(verdict))
    except (OSError, SaveError) as error:
        logger.warning("the run folder cannot record a failed check: %s", error)


def read_verdicts(run: Path) -> list[Verdict]:
    """Return the verdicts of all failed checks, in order."""
    try:
        return msgspec.json.decode((run / VERDICTS).read_bytes(), type=list[Verdict])
    except OSError, msgspec.DecodeError:
        return []


def precautions(run: Path) -> list[Precaution]:
    """Return the precautions that every start of this run observes."""
    return [each.precaution for each in read_verdicts(run) if each.precaution is not None]


def restricted(job: jobs.Job, run: Path) -> jobs.Job:
    """Return the job that the run's machines follow. After a failed check, they choose their way themselves."""
    if not (job.is_pooled and precautions(run)):
        return job
    return jobs.job(job, parallel={"blocks": job.parallel.blocks, "replicate": job.parallel.replicate})


def may_return(job: jobs.Job) -> bool:
    """Return whether a failed check may start this job's script again. Several workers cannot do that together."""
    return job.max_workers == 1 and job.on_failure != "stop"


def remove_suspects(run: Path, has_check_failed: bool = False) -> bool:
    """Move what the latest verdict has found suspect to the folder `SUSPECT`, and return whether there was one.

    Args:
        has_check_failed: Whether a check has just ended the run. Without its verdict, all checkpoints are suspect.
    """
    try:
        verdict = msgspec.json.decode((run / OPEN_VERDICT).read_bytes(), type=Verdict)
    except OSError, msgspec.DecodeError:
        if has_check_failed:
            _move_later_than(run, right_updates=-1)
        return False
    _move_later_than(run, verdict.right_updates)
    (run / OPEN_VERDICT).unlink()
    return True


def _move_later_than(run: Path, right_updates: int) -> None:
    numbers = [*(each.manifest.number for each in checkpoint_folder.pending(run)), *checkpoint_folder.committed(run)]
    folders = [checkpoint_folder.folder_of(run, number) for number in numbers]
    suspects = [each for each in folders if not _has_passed(each, right_updates)]
    suspects += run.glob("model.safetensors")  # The file does not say after which update it was saved.
    if not suspects:
        return
    try:
        (run / SUSPECT).mkdir(exist_ok=True)
        destination = Path(tempfile.mkdtemp(prefix="check-", dir=run / SUSPECT))
    except OSError:  # The disk is full. No resume may find these files, so they cannot stay.
        destination = None
    for path in suspects:
        if destination is not None:
            shutil.move(path, destination)
        elif path.is_dir():
            checkpoint_folder.remove(run, int(path.name))
        else:
            path.unlink()


def _has_passed(folder: Path, right_updates: int) -> bool:
    try:
        manifest = checkpoint_folder.load(folder).manifest
    except SaveError:  # No resume can use it either, and one will say why.
        return True
    # A later training phase counts its updates anew.
    return not manifest.training_stage and sum(manifest.versions) <= right_updates
