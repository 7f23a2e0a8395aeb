"""Roll a run back to its last checkpoint after a server failure."""

from __future__ import annotations

import os
from pathlib import Path

from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.events import event_types as ev
from paceline.artifacts.events.event_log import paths
from paceline.artifacts.events.reader import last, replay
from paceline.artifacts.run import reopen
from paceline.errors import JobError
from paceline.job import Job

MAX_ATTEMPTS = 3
"""Limits restarts from the same checkpoint, because a deterministic failure would repeat forever."""


class ServerRecovery:
    """Counts a run's restarts. `checkpoint` is the folder that new processes start from, if any."""

    def __init__(self, folder: Path, checkpoint: str, is_served: bool = False) -> None:
        self.checkpoint = checkpoint
        self._folder = folder
        self._number = int(Path(checkpoint).name) if checkpoint else -1
        self._attempts = 0
        self._is_served = is_served

    def rewind(self, job: Job) -> str | None:
        """Roll the run folder back and describe the restart point. Return None after too many attempts.

        Raises:
            JobError: The newest checkpoint is of a later training stage.
        """
        known = _updates(self._folder)
        found = next(iter(checkpoint_folder.pending(self._folder)), None) or checkpoint_folder.newest(self._folder)
        if found is not None:
            found.manifest.check_resumable()
        number = found.manifest.number if found is not None else -1
        self._attempts = self._attempts + 1 if number == self._number else 1
        if self._attempts > MAX_ATTEMPTS:
            return None
        self._number = number
        try:
            again = reopen(self._folder, job, self._is_served)
        except JobError:  # nothing is saved yet
            _clear_events(self._folder)
            self.checkpoint = ""
            return f"from the beginning: there is no checkpoint, so {known} updates are lost"
        self.checkpoint = str(again.folder)
        lost = max(0, known - (saved := sum(again.manifest.versions)))
        return f"from checkpoint {number} at update {saved}, repeating {lost} update{'s' * (lost != 1)}"


def _updates(folder: Path) -> int:
    """Return the highest update count in the logs. A remote worker's log lags, and so does that of a killed server."""
    files = paths(folder)
    steps = [last(path, ev.Step) for name, path in files.items() if name.startswith("worker-")]
    updates = replay(files["server-0"], ev.Update) if "server-0" in files else ()
    versions = {event.optimizer_index: event.version for event in updates}
    return max([sum(versions.values()), *(step.version + 1 for step in steps if step)])


def _clear_events(folder: Path) -> None:
    for name, path in paths(folder).items():
        if name != "launcher":
            os.truncate(path, 0)
