"""Show the status on the terminal of a process that has joined a served run, as one line for each change."""

import logging

from paceline.protocol.status import Status

logger = logging.getLogger(__name__)


class JoinedStatus:
    """Stays silent until `begin`, because a launcher has a display of its own.

    It outlives the process's connections, so that a line is not repeated after a reconnection.

    Attributes:
        is_pooled: Whether the process is one of the machines that form the run's only worker.
    """

    def __init__(self) -> None:
        self._shown: Status | None = None
        self.is_pooled = False

    @property
    def is_spare(self) -> bool:
        return self._shown is not None and self._shown.state == "spare"

    def begin(self) -> None:
        self._shown = Status("starting")

    def show(self, status: Status) -> None:
        """Print a new status. Nothing follows "done"."""
        if self._shown is not None and status != self._shown:
            self._shown = None if status.state == "done" else status
            if not (self.is_pooled and _is_routine(status)):
                logger.info("%s", status)

    def finish(self, run_name: str, is_interrupted: bool, is_stopped: bool) -> None:
        """Print the last line of a process whose script has ended."""
        weights = f"The final weights go to {run_name}/model.safetensors in the server's runs folder"
        if self.is_pooled:
            model = "The model so far" if is_interrupted or is_stopped else "The model"
            weights = f"{model} goes to {run_name}/model.safetensors in the first machine's runs folder"
        if is_interrupted:
            ending = f"Ctrl-C or `paceline stop` has ended {'training' if self.is_pooled else 'this worker'} early"
        else:
            ending = "training was stopped, and the script has ended" if is_stopped else "the script has ended"
        self.show(Status("done", f"{ending}. {weights}"))


def _is_routine(status: Status) -> bool:
    """Return whether a status is a part of every start or end, and waits for no other machine."""
    return status.state in ("starting", "saving", "stopping") and "machine" not in status.detail


joined_status = JoinedStatus()
