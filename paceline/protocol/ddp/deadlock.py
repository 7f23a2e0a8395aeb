"""Notice that all ranks wait for each other in calls that cannot meet, such as those of different process groups."""

import math
from collections.abc import Mapping

from paceline.protocol.deadlock import DeadlockDetector, Traffic
from paceline.protocol.messages.ddp import RankReport

PATIENCE_S = 10.0
"""The ranks report at different moments, so the state must last this long."""


class DeadlockWatch:
    """Follows the reports of the ranks that are still running."""

    def __init__(self) -> None:
        self._stalled: dict[int, Traffic] = {}
        self._since_s = math.inf

    def check(self, reports: Mapping[int, RankReport], now_s: float) -> str:
        """Return where each rank waits, if all have done so for `PATIENCE_S` with no message under way.

        That is a deadlock unless one of them `may_go_on`.
        """
        detector = DeadlockDetector()
        detector.stalled = {
            rank: Traffic(report.sent, report.received, _place(report))
            for rank, report in sorted(reports.items())
            if report.call
        }
        if not (reports and detector.is_deadlocked(list(reports))):
            self._stalled = {}
            return ""
        if detector.stalled != self._stalled:
            self._stalled = detector.stalled
            self._since_s = now_s
        if now_s - self._since_s < PATIENCE_S:
            return ""
        return ", and ".join(f"rank {rank} calls {each.place}" for rank, each in self._stalled.items())


def _place(report: RankReport) -> str:
    return f"{report.call} (in a group of ranks {', '.join(map(str, report.group))})"
