"""Find the error that failed a multi-rank worker, and pass it on to the coordinator."""

from paceline.client.connection import Client
from paceline.client.reconnection import RestartRequired
from paceline.errors import PacelineError, TrainError, WorkerLost
from paceline.protocol import messages as m
from paceline.split.failure import RankLost
from paceline.split.mesh import RankMesh
from paceline.store.events.event_log import EventLog

NOTICE_S = 0.5
"""A collective may break this long before the news of the failure that broke it arrives."""


def forward_failures(mesh: RankMesh, client: Client, log: EventLog) -> None:
    """Make a leader report any rank's failure immediately, whatever its main thread is doing.

    An exception ends the run as it does in a one-rank worker, except that the incomplete model is not saved. A lost
    rank is not reported: the coordinator sees the link close, as after any crash, and applies `on_failure`.
    """

    def forward(error: PacelineError) -> None:
        if client.aborted:
            return
        # RestartRequired says only what this process does next. Its cause decides whether the whole run restarts.
        cause = error.__cause__
        reported = cause if isinstance(error, RestartRequired) and isinstance(cause, PacelineError) else error
        is_crash = isinstance(error, RankLost)
        log.write_error(WorkerLost(error.what, error.fix) if is_crash else reported)
        if client.is_connected and not is_crash:
            client.send(m.Failed(type(reported).__name__, reported.what, reported.fix, mesh.first_failure.verdict))
        client.abort(error)

    mesh.first_failure.subscribe(forward)


def root_cause(mesh: RankMesh, error: PacelineError) -> PacelineError:
    """Fail the worker with this rank's `error`. Return it, or the earlier failure from which it follows."""
    first = _earlier_failure(mesh, error.__cause__)
    mesh.report_failure(error)
    mesh.first_failure.is_handled = True
    return first if first is not None and isinstance(error, TrainError | WorkerLost) else error


def is_broken_collective(mesh: RankMesh | None, error: BaseException) -> bool:
    """Return whether `error` only follows from another rank's failure, so that its traceback would mislead."""
    first = _earlier_failure(mesh, error) if mesh is not None and isinstance(error, RuntimeError) else None
    return first is not None and not first.what.endswith(str(error))


def _earlier_failure(mesh: RankMesh, error: BaseException | None) -> PacelineError | None:
    return mesh.failure(NOTICE_S if isinstance(error, RuntimeError) else 0.0)  # Gloo raises no narrower type.
