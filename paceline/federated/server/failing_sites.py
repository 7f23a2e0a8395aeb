"""Count how often each site fails to train, so that a run which went on without it says so at its end."""

from collections import Counter
from collections.abc import Iterable

from paceline.federated.boundary import is_out_of_budget
from paceline.federated.server.differences import listed, printable
from paceline.federated.server.rounds import TrainingRound


class FailingSites:
    """Follows the training rounds since the server has started. A refusal for a spent budget is no failure."""

    def __init__(self) -> None:
        self._failures = Counter[str]()
        self._updates = Counter[str]()
        self._errors: dict[str, str] = {}

    def add(self, closed: TrainingRound, contributors: Iterable[str]) -> None:
        """Count a closed round, and the clients whose updates it has summed."""
        self._updates.update(contributors)
        for client, error in closed.failed.items():
            if not is_out_of_budget(error):
                self._failures[client] += 1
                self._errors[client] = error.partition(": ")[0]

    @property
    def _failing(self) -> list[str]:
        return [client for client, count in self._failures.most_common() if count > self._updates[client]]

    @property
    def count(self) -> int:
        """The number of sites that have failed in most of their rounds."""
        return len(self._failing)

    def warning(self, enrolled: int) -> str:
        """Return a line about those sites, or "" if there are none."""
        if not (failing := self._failing):
            return ""
        sites = listed([self._describe(client) for client in failing])
        return printable(
            f"{len(failing):,} of {enrolled:,} sites have failed in most or all of their rounds, so the model has "
            f"little or nothing from their data: {sites}. Their logs have the errors"
        )

    def _describe(self, client: str) -> str:
        failures = self._failures[client]
        return f"{client} ({self._errors[client]} in {failures} of {failures + self._updates[client]})"
