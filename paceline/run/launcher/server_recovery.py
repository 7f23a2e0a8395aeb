"""Roll a run back to its last checkpoint after a server failure."""

from pathlib import Path

from paceline.errors import JobError
from paceline.job import Job
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_types as ev
from paceline.store.events import resumed_runs
from paceline.store.events.event_log import paths
from paceline.store.events.reader import last, replay
from paceline.store.events.restarts import read_handover
from paceline.store.run import reopen
from paceline.utils.phrases import plural


def restart_point(folder: Path) -> int:
    """Return the number of the checkpoint that a restart would resume, or -1."""
    found = next(iter(checkpoint_folder.pending(folder)), None) or checkpoint_folder.newest(folder)
    if found is not None and found.manifest.training_stage:
        found = checkpoint_folder.newest_of_first_phase(folder)
    return -1 if found is None else found.manifest.number


def bring_back_checkpoints(folder: Path) -> None:
    """Restore the checkpoints that were set aside for a smaller group of machines, which has saved none of its own."""
    for number in read_handover(folder).set_aside:
        checkpoint_folder.bring_back(folder, number)


def rewind(folder: Path, job: Job, is_served: bool) -> tuple[str, str]:
    """Roll the run folder back. Return the checkpoint's folder, if there is one, and a description of the loss."""
    known = _updates(folder)
    try:
        again = reopen(folder, job, is_served)
    except JobError:  # nothing is saved yet
        again = None
    if again is None:
        resumed_runs.clear(folder)
        return "", f"from the beginning: there is no checkpoint to continue from, so {known} updates are lost"
    lost = max(0, known - (saved := sum(again.manifest.versions)))
    how = f"from checkpoint {again.manifest.number} at update {saved}, repeating {plural(lost, 'update')}"
    return str(again.folder), how


def _updates(folder: Path) -> int:
    """Return the highest update count in the logs. A remote worker's log lags, and so does that of a killed server."""
    files = paths(folder)
    steps = [last(path, ev.Step) for name, path in files.items() if name.startswith("worker-")]
    updates = replay(files["server-0"], ev.Update) if "server-0" in files else ()
    versions = {event.optimizer_index: event.version for event in updates}
    return max([sum(versions.values()), *(step.version + 1 for step in steps if step)])
