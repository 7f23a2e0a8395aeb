"""What a run is doing, as its state machines know it. Displays show this, and do not infer it from other events.

`coordinator/run_status.py` derives it for a run, and `membership/machines.py` for its machines.
"""

from typing import Literal

from paceline.utils.records import Record

State = Literal["starting", "training", "paused", "saving", "stopping", "restarting", "spare", "done"]


class Status(Record):
    """A `state`, and a `detail` that says for whom or why. Only a single machine can be "spare".

    >>> print(Status("paused", "waiting for worker 1"))
    paused: waiting for worker 1
    """

    state: State
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.state}: {self.detail}" if self.detail else self.state
