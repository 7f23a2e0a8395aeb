"""Decide whether a restart that adds machines to a running group pays for itself."""

from collections.abc import Sequence
from dataclasses import dataclass

QUICK_RESTARTS = 10
"""A machine is lost *quickly* if its group has trained for less than the cost of so many restarts."""


def gain(present: Sequence[float], arriving: Sequence[float]) -> float:
    """Return the share of the remaining time that further machines save at best, given each machine's FLOP/s.

    If any speed is unknown, and so 0, all machines count as equal.

    >>> gain([3e12], [1e12]), gain([3e12], [0.0])
    (0.25, 0.5)
    """
    if all([*present, *arriving]):
        return sum(arriving) / (sum(present) + sum(arriving))
    return len(arriving) / (len(present) + len(arriving))


@dataclass(slots=True)
class Timing:
    """What a group's start has cost, and how long it will train.

    Attributes:
        script_s: How long a script needs from its start until it greets server 0, or 0 if that is unknown.
        checkpoint_s: How long a checkpoint takes.
        left_s: The remaining training time, if the loop's length is known.
    """

    script_s: float = 0.0
    formed_s: float = 0.0
    first_update_s: float | None = None
    checkpoint_s: float = 0.0
    left_s: float | None = None

    def trained_s(self, now_s: float) -> float:
        return 0.0 if self.first_update_s is None else now_s - self.first_update_s

    @property
    def restart_s(self) -> float:
        """The cost of a restart. It omits the wait for absent machines, which a restart would not repeat."""
        preparing_s = 0.0 if self.first_update_s is None else self.first_update_s - self.formed_s
        return self.checkpoint_s + self.script_s + preparing_s

    def is_brief(self, now_s: float) -> bool:
        """Return whether the group has trained so briefly that losing a machine now counts as a quick loss."""
        return self.trained_s(now_s) <= QUICK_RESTARTS * self.restart_s

    def objection(self, share: float, quick_losses: int, earlier_s: float, now_s: float) -> str:
        """Return why machines that save this `share` of the time are not taken in now, or "" if they are.

        They are if the saved time exceeds the cost of a restart. A run of unknown length is expected to go on for as
        long as it has trained, including `earlier_s` before its last restart. From the second quick loss in a row,
        the group first trains for 1, 3, 7, ... times the cost of a restart, so that a machine which keeps crashing
        takes ever less of the run's time.
        """
        if self.first_update_s is None:
            return "the run has yet to make an update"
        trained_s = self.trained_s(now_s)
        if trained_s < (2 ** (quick_losses - 1) - 1) * self.restart_s:
            return f"machines were lost soon after each of the last {quick_losses} starts"
        if self.left_s is None:
            is_repaid = share * (earlier_s + trained_s) > self.restart_s
            return "" if is_repaid else "the run's length is unknown, and it is still too short to repay a restart"
        return "" if share * self.left_s > self.restart_s else "the remaining time would not repay a restart"
