"""Get a new group from the coordinator after the current one has broken."""

from typing import Any

from paceline.client.connection import Client
from paceline.errors import AddressError, TimedOut
from paceline.protocol import messages as m

DETECTION_S = 1.0
"""The coordinator usually detects a failed member within this time."""

ATTEMPTS = 5
"""The number of consecutive groups that may break although no member has failed."""


class Regrouper:
    """Waits for new groups. `failures` counts the unexplained breaks since the last successful exchange."""

    def __init__(self, client: Client) -> None:
        self.failures = 0
        self._client = client

    def next_group(self, generation: int, address: str, *others: type[m.Message]) -> Any:
        """Return the next group or a message of the `others` kinds. Report the break if the coordinator missed it.

        Raises AddressError after too many failures.
        """
        client = self._client
        try:
            return client.wait(lambda: client.poll(m.Group, *others), DETECTION_S)
        except TimedOut:
            self.failures += 1
            if self.failures > ATTEMPTS:
                what = f"worker {client.rank} at {address} keeps losing its connections to the other workers"
                raise AddressError(what, "check that all workers can reach each other, and see their logs") from None
            client.send(m.GroupBroken(generation))
            return client.wait_for(m.Group, *others)
