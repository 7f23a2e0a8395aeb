"""Add up a rank's traffic, and the time for which its program waits for each other rank."""

import threading
import time
from collections import Counter, defaultdict

from paceline.ddp.backend.calls import Call
from paceline.protocol import messages as m

SHORTEST_DEFAULT_TIMEOUT_S = 600.0
"""NCCL's. A program that sets a shorter timeout may count on it, and go on after the error."""


class WaitTotals:
    """The totals behind a `RankReport`. The caller holds the runner's lock, and calls `account` before any change.

    Attributes:
        awaited: The calls for which the program itself waits, oldest first.
        calls: The number of calls so far.
    """

    def __init__(self) -> None:
        self.awaited: dict[Call, None] = {}
        self.calls = 0
        self._accounted_s = time.monotonic()
        self._waited_s = 0.0
        self._waited_for_s: defaultdict[int, float] = defaultdict(float)
        self._sent = Counter[int]()
        self._received = Counter[int]()
        self._sent_bytes = 0
        self._received_bytes = 0

    def count_sent(self, peer: int, nbytes: int) -> None:
        self._sent[peer] += 1
        self._sent_bytes += nbytes

    def count_received(self, peer: int, nbytes: int) -> None:
        self._received[peer] += 1
        self._received_bytes += nbytes

    def account(self) -> None:
        """Add up the time since the last change."""
        now_s = time.monotonic()
        seconds = now_s - self._accounted_s
        self._accounted_s = now_s
        if self.awaited:
            self._waited_s += seconds
            for peer in next(iter(self.awaited)).missing:
                self._waited_for_s[peer] += seconds

    def report(self, awaited: Call | None) -> m.RankReport:
        """Return the totals, and describe the call that holds the program up, if any."""
        self.account()
        has_short_timeout = awaited is not None and awaited.timeout_s < SHORTEST_DEFAULT_TIMEOUT_S
        return m.RankReport(
            calls=self.calls,
            sent_bytes=self._sent_bytes,
            received_bytes=self._received_bytes,
            sent=dict(self._sent),
            received=dict(self._received),
            waited_s=self._waited_s,
            waited_for_s=dict(self._waited_for_s),
            call="" if awaited is None else str(awaited),
            group=() if awaited is None else awaited.group.ranks,
            missing=() if awaited is None else tuple(sorted(awaited.missing)),
            may_go_on=has_short_timeout or _has_other_threads(),
        )


def _has_other_threads() -> bool:
    """Return whether the program has a thread besides the main one. It could make the call that others wait for."""
    others = set(threading.enumerate()) - {threading.main_thread()}
    return any(not each.name.startswith("paceline-") for each in others)
