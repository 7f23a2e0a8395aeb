"""Name the log of a process, for use in error messages."""

import math

from paceline.protocol.membership.leases import Member
from paceline.utils.records import Record


class LogLocations(Record):
    """Each launched process has a log in `folder`. A colocated server shares its worker's log.

    >>> LogLocations("runs/a/log").of(("server", 1)), LogLocations(launched=2).of(("worker", 2))
    ('runs/a/log/server-1.log', 'the output of worker 2 on its host')
    """

    folder: str = "log"
    colocated: bool = False
    launched: float = math.inf
    is_pooled: bool = False

    def of(self, member: Member) -> str:
        role, index = member
        if role == "worker" and index >= self.launched:
            return "the machines' output" if self.is_pooled else f"the output of worker {index} on its host"
        return f"{self.folder}/{'worker' if self.colocated else role}-{index}.log"
