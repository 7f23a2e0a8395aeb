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

COORDINATOR = "server-0"
LINK_ERRORS = ("AddressError", "AuthError", "ServerLost")


def run_error(job: Job, folder: Path, ended: list[LaunchedProcess], has_begun: bool = False) -> PacelineError | None:
    """Return the error that ended the run, or None if it succeeded. `has_begun` is whether it has trained."""
    is_colocated = job.servers.placement == "colocated"
    if (lost := _killed_server(ended, folder, is_colocated)) is not None:
        return lost
    failed = [process for process in ended if process.code != 0]
    are_servers_well = not is_colocated and all(process.spec.role == "worker" for process in failed)
    if not failed or (are_servers_well and (folder / "model.safetensors").exists()):
        return None  # The other workers have finished the training.

    logged = _logged_errors(failed, folder, is_colocated)
    if not logged and (unrecorded := _unrecorded_error(failed)) is not None:
        return unrecorded

    first = failed[0]
    if first.died and first.spec.role == "worker" and not has_begun:
        # The launcher has then stopped the servers, while other workers were still connecting to them.
        logged = [(name, event) for name, event in logged if name == COORDINATOR or event.type not in LINK_ERRORS]
    was_killed_at_start = first.killed_by and Report.CONNECTED not in first.reported
    if not logged or (was_killed_at_start and job.when_lost == "stop"):  # Any other error follows from its end.
        return TrainError(f"{first.name}: {first.exit_reason}", f"see {folder / 'log' / first.name}.log")

    _, event = logged[0]
    return by_name(event.type)(event.message + _causes_of_loss(event, ended, job), event.fix)


def _killed_server(ended: list[LaunchedProcess], folder: Path, is_colocated: bool) -> ServerLost | None:
    """Return the error for a server that a signal has ended, and that could therefore log nothing."""
    for process in ended:
        if process.killed_by and (process.spec.role == "server" or is_colocated):
            note = f" (colocated with worker {process.spec.index})" if is_colocated else ""
            what = f"server {process.spec.index} was killed by {process.killed_by}{note}"
            return ServerLost(what, f"see {folder}; start it again")
    return None


def _logged_errors(failed: list[LaunchedProcess], folder: Path, is_colocated: bool) -> list[tuple[str, ev.Error]]:
    """Return the errors with the names of their logs: the coordinator's first, and then the earliest."""
    names = [process.name for process in failed]
    if is_colocated:
        names += [f"server-{process.spec.index}" for process in failed]
    logged = [(name, event) for name in names for event in replay(folder / "events" / f"{name}.jsonl", ev.Error)]
    return sorted(logged, key=lambda each: (each[0] != COORDINATOR, each[1].t))


def _unrecorded_error(failed: list[LaunchedProcess]) -> PacelineError | None:
    """Return the error that a process has printed as its last line, because it could not write its log."""
    for process in sorted(failed, key=lambda process: process.name != COORDINATOR):
        if process.last_line.startswith(UNRECORDED):
            kind, *details = process.last_line.removeprefix(UNRECORDED).split("\t")
            return by_name(kind)(*details)
    return None


def _causes_of_loss(event: ev.Error, ended: list[LaunchedProcess], job: Job) -> str:
    """Return how a lost worker's processes have ended. The coordinator has seen only a closed link."""
    if event.type != "WorkerLost":
        return ""
    died = [process for process in ended if process.died]
    named = [process for process in died if job.is_pooled or f"worker {process.spec.index} " in event.message]
    return "".join(f" ({process.exit_reason})" for process in named)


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
