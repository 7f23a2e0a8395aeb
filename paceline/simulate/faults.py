"""Faults and membership changes to inject into a simulation."""

from paceline.utils.records import Record


class Kill(Record):
    """Kill a worker. Messages that it has not finished sending are lost."""

    worker: int
    at_s: float


class Pause(Record):
    """Suspend a worker. It times out if the pause exceeds its lease."""

    worker: int
    at_s: float
    for_s: float


class Join(Record):
    """Start a new worker, or restart a failed one."""

    worker: int
    at_s: float


class Faults(Record):
    """Seeded random faults. Messages are delayed by up to `delay_s` without reordering. `duplicate` is the probability
    that a contribution's message arrives twice, and `kill` that a worker other than the last dies during a step."""

    seed: int
    delay_s: float = 0.0
    duplicate: float = 0.0
    kill: float = 0.0


Event = Kill | Pause | Join | Faults
