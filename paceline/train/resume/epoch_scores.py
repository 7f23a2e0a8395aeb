"""Record the script's counters and scores at each epoch, and put them back in a replayed one. See `EpochHistory`."""

from collections.abc import Mapping
from typing import Any

from paceline.train.resume.components import Components
from paceline.train.resume.epoch_history import MAX_EPOCHS, EpochHistory, Record


class EpochScores:
    """Connects an `EpochHistory` to the script's variables. `position` is that of the checkpoint, if there is one."""

    def __init__(self, components: Components, position: Mapping[str, Any] | None) -> None:
        self._components = components
        position = position or {}
        self._history = EpochHistory(position.get("library", position).get("history", {}))

    def state_dict(self) -> dict[str, dict[int, Record]]:
        return self._history.state_dict()

    def record_start(self, epoch: int) -> None:
        """Call this before an epoch's first batch."""
        if epoch < MAX_EPOCHS:
            self._history.starts[epoch] = self._components.variables.scores()

    def record_end(self, epoch: int) -> None:
        """Call this after an epoch's last batch."""
        if epoch < MAX_EPOCHS:
            self._history.ends[epoch] = self._components.variables.scores()

    def replay(self, epoch: int, with_totals: bool) -> None:
        """Set the variables to those of the epoch that has just been skipped. See `EpochHistory.for_replay`."""
        variables = self._components.variables
        record = self._history.for_replay(epoch, variables.first_scores, with_totals)
        if record is not None:
            variables.load_scores(record)
