"""Find the root cause of a failed run from its processes' exit codes and event logs."""

from pathlib import Path

from paceline.errors import PacelineError, ResumeError, ServerLost, Suspended, TrainError, by_name
from paceline.job import Job
from paceline.protocol.lifecycle.supervision import Report
from paceline.run.launcher.launched_process import LaunchedProcess
from paceline.store.checkpoints import checkpoint_folder
from paceline.store.events import event_types as ev
from paceline.store.events.best_effort_file import UNRECORDED
from paceline.store.events.reader import replay

LINK_ERRORS = ("AddressError", "AuthError", "ServerLost")


def run_error(job: Job, folder: Path, ended: list[LaunchedProcess], has_begun: bool = False) -> PacelineError | None:
    """Return the error that ended the run, or None if it succeeded. `has_begun` is whether it has trained."""
    colocated = job.servers.placement == "colocated"
    for process in ended:
        if process.killed_by and (process.spec.role == "server" or colocated):
            note = f" (colocated with worker {process.spec.index})" if colocated else ""
            return ServerLost(
                f"server {process.spec.index} was killed by {process.killed_by}{note}", f"see {folder}; start it again"
            )
    failed = [p for p in ended if p.code != 0]
    only_workers = not colocated and all(p.spec.role == "worker" for p in failed)
    if not failed or (only_workers and (folder / "model.safetensors").exists()):
        return None

    # Prefer the coordinator's error, and otherwise the earliest one that a process logged.
    names = [process.name for process in failed]
    names += [f"server-{process.spec.index}" for process in failed if colocated]
    events = [
        (name != "server-0", event.t, event)
        for name in names
        for event in replay(folder / "events" / f"{name}.jsonl", ev.Error)
    ]
    for process in sorted(failed, key=lambda process: process.name != "server-0"):
        if not events and process.last_line.startswith(UNRECORDED):
            kind, *details = process.last_line.removeprefix(UNRECORDED).split("\t")
            return by_name(kind)(*details)
    first = failed[0]
    was_killed_at_start = first.killed_by and Report.CONNECTED not in first.reported
    # After a worker's crash before training, the launcher stops the servers while other workers are still connecting.
    if first.died and first.spec.role == "worker" and not has_begun:
        events = [each for each in events if each[2].type not in LINK_ERRORS or not each[0]]
    if not events or (was_killed_at_start and job.when_lost == "stop"):  # other errors follow from that
        return TrainError(f"{first.name}: {first.exit_reason}", f"see {folder / 'log' / first.name}.log")
    event = min(events, key=lambda item: item[:2])[2]
    what = event.message
    for process in ended:
        if process.died and event.type == "WorkerLost" and (job.is_pooled or f"worker {process.spec.index} " in what):
            what += f" ({process.exit_reason})"
    return by_name(event.type)(what, event.fix)


def add_recovery_hint(error: BaseException, folder: Path) -> None:
    """Add the location of the saved weights, or the command to resume, to an error."""
    if isinstance(error, ResumeError):  # The same resume would fail again.
        error.fix += f". Or write the saved weights with `paceline export {folder} OUT`, and start a new run from them"
        return
    if (folder / "model.safetensors").exists():
        hint = f"the weights so far are in {folder / 'model.safetensors'}"
        if checkpoint_folder.any_saved(folder):
            hint += f"; continue from the last checkpoint with --resume {folder}"
    elif isinstance(error, Suspended):
        error.fix = f"continue with --resume {folder}"
        return
    elif checkpoint_folder.any_saved(folder):
        hint = f"continue from the last checkpoint with --resume {folder}"
    else:
        return
    if isinstance(error, PacelineError):
        error.fix = f"{error.fix}; {hint}" if error.fix else hint
    else:
        error.args = (hint,)
