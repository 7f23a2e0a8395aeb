"""Recognize that all machines wait for each other, without a time limit that a long pass could exceed."""

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct


class Traffic(Struct, array_like=True):
    """The number of messages that one machine has sent to each machine, and has received from each."""

    sent: dict[int, int]
    received: dict[int, int]
    place: str = ""
    """Where its program waits."""


class DeadlockDetector:
    """One machine's side. Each machine that has waited for a while tells the others its `traffic`.

    Only a message ends a wait. If every machine was waiting when it counted, and has received all that the others had
    sent it by their counts, no message is on its way, and none will be sent.

    >>> detector = DeadlockDetector()
    >>> detector.sent[1] += 1
    >>> detector.stalled = {0: detector.traffic(), 1: Traffic({}, {})}
    >>> detector.is_deadlocked([0, 1])
    False
    >>> detector.stalled[1] = Traffic({}, {0: 1})
    >>> detector.is_deadlocked([0, 1])
    True

    Attributes:
        stalled: By machine, its counts in its latest long wait.
    """

    def __init__(self) -> None:
        self.sent = Counter[int]()
        self.received = Counter[int]()
        self.stalled: dict[int, Traffic] = {}

    def traffic(self, place: str = "") -> Traffic:
        return Traffic(dict(self.sent), dict(self.received), place)

    def places(self, machines: Sequence[int]) -> str:
        """Say where each of these stalled machines waits."""
        return ", ".join(f"machine {each} {self.stalled[each].place}" for each in machines)

    def is_deadlocked(self, machines: Sequence[int]) -> bool:
        stalled = self.stalled
        return all(each in stalled for each in machines) and all(
            stalled[source].sent.get(target, 0) == stalled[target].received.get(source, 0)
            for source in machines
            for target in machines
        )
