"""Choose which of a pooled worker's checkpoints to copy from the machines' disks, and which to give up.

A checkpoint is *pending* until all its files are in the run folder. One is copied at a time, always the newest, so a
slow link skips some. A pending checkpoint serves for a resume as long as its machines come back with their disks.
"""

import math

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, CompleteCheckpoint, RequestStage
from paceline.protocol.completion.events import DisksLost, Holdings, Stages
from paceline.protocol.manifest import Manifest

KEPT_PENDING = 2
"""The newest may be damaged by the crash that makes it needed."""

PAUSE_FACTOR = 2.0
"""After a copy, the link belongs to training for this many times as long as the copy took."""


class PendingCheckpoints:
    """Contains the numbers of the pending checkpoints.

    Attributes:
        newest_complete: The number of the newest checkpoint that is whole in the run folder, or -1.
        machines: The number of machines that can be asked for files.
    """

    def __init__(self) -> None:
        self.newest_complete = -1
        self.machines = 0
        self._missing: dict[int, dict[int, m.CheckpointFile]] = {}
        self._completing: set[int] = set()
        self._copying: int | None = None
        self._began_s = 0.0
        self._next_s = -math.inf
        self._requested: dict[int, m.CopyStage] = {}
        self._urgent: int | None = None
        self._advanced_s = 0.0

    def __contains__(self, number: int) -> bool:
        return number in self._missing

    @property
    def newest(self) -> int:
        """The number of the newest pending or complete checkpoint, or -1."""
        return max([self.newest_complete, *self._missing])

    def lacks(self, number: int, rank: int) -> bool:
        """Return whether a checkpoint is pending, and still needs this machine's file."""
        return rank in self._missing.get(number, ())

    def add(self, number: int, missing: Stages) -> None:
        self._missing[number] = dict(missing)

    def on_advanced(self, now_s: float) -> None:
        """Record progress of any upload, since the urgent one may be queued behind it."""
        self._advanced_s = now_s

    def on_received(self, number: int, rank: int, now_s: float) -> None:
        del self._missing[number][rank]
        self.on_advanced(now_s)

    def on_complete(self, number: int, now_s: float) -> None:
        """Record a complete checkpoint. Its commit has pruned the earlier pending ones."""
        self.newest_complete = max(self.newest_complete, number)
        for earlier in [each for each in self._missing if each <= number]:
            self.forget(earlier, now_s)

    def forget(self, number: int, now_s: float) -> None:
        del self._missing[number]
        self._completing.discard(number)
        if number == self._copying:
            self._copying = None
            self._next_s = now_s + PAUSE_FACTOR * (now_s - self._began_s)

    # Copying ----------------------------------------------------------------------------------------------------------

    def set_machines(self, count: int) -> None:
        self.machines = count
        self._copying = None
        self._requested = {}

    def choose(self, urgent: int | None, now_s: float) -> None:
        """Choose the checkpoint to copy. Only an `urgent` one interrupts another copy, or the pause after it."""
        is_free = self._copying is None and now_s >= self._next_s
        target = urgent if urgent is not None else max(self._missing, default=None) if is_free else self._copying
        if self.machines and target != self._copying:
            self._copying = target
            self._began_s = now_s
        if urgent != self._urgent:
            self._urgent = urgent
            self._advanced_s = now_s

    def stalled(self, number: int, limit_s: float, now_s: float) -> list[int]:
        """List the machines that owe files of an urgent checkpoint, if nothing has arrived for `limit_s`."""
        is_stalled = self.machines and number == self._urgent and now_s - self._advanced_s >= limit_s
        return sorted(self._missing.get(number, ())) if is_stalled else []

    def unused(self, kept: int) -> list[int]:
        """List the checkpoints that are not being copied or completed, apart from the `kept` newest of all."""
        older = sorted(self._missing, reverse=True)[kept:]
        return [number for number in older if number != self._copying and number not in self._completing]

    def requests(self, is_urgent: bool) -> list[Action]:
        """Complete the chosen checkpoint if its files have arrived, and tell each machine what has changed for it."""
        out: list[Action] = []
        number = -1 if self._copying is None else self._copying
        if number in self and not self._missing[number] and number not in self._completing:
            self._completing.add(number)
            out.append(CompleteCheckpoint(number))
        keep = tuple(sorted({*self._missing, self.newest_complete} - {-1}))
        for rank in range(self.machines):
            part = self._missing.get(number, {}).get(rank)
            request = m.CopyStage(-1 if part is None else number, is_urgent, keep, part)
            if request != self._requested.get(rank):
                self._requested[rank] = request
                out.append(RequestStage(rank, request))
        return out

    # Choosing where to resume -----------------------------------------------------------------------------------------

    def order(self, resumed: Manifest | None, holdings: Holdings) -> list[int] | None:
        """Return which machine takes each rank, so that it has its stage. Return None if a stage is nowhere."""
        order: list[int | None] = [None] * len(holdings)
        number, stages = (resumed.number, resumed.stages) if resumed is not None else (-1, {})
        for rank in sorted(stages, key=lambda rank: not self.lacks(number, rank)):
            holders = [index for index in _holders(number, stages[rank], holdings) if index not in order]
            if holders and rank < len(order):
                order[rank] = holders[rank % len(holders)]  # Machines that share a disk keep their order.
            elif self.lacks(number, rank):
                return None
        free = (index for index in range(len(order)) if index not in order)
        return [next(free) if index is None else index for index in order]

    def unreachable(self, lost: DisksLost) -> list[int]:
        """List the checkpoints that need a file which the next group cannot supply."""

        def is_supplied(number: int, rank: int, part: m.CheckpointFile) -> bool:
            if lost.machines is not None and rank >= lost.machines:
                return False
            return rank in lost.survivors or bool(_holders(number, part, lost.arrivals))

        return [
            number
            for number, missing in self._missing.items()
            if number == lost.unusable or not all(is_supplied(number, *stage) for stage in missing.items())
        ]


def _holders(number: int, part: m.CheckpointFile, holdings: Holdings) -> list[int]:
    return [index for index, stored in enumerate(holdings) if (number, part.file, part.crc32) in stored]
