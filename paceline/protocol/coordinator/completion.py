"""Decide when a checkpoint counts as saved.

That is normally as soon as its manifest is written, even if it is only pending. If processes will exit after it, the
machines must first send their stage files, and the mirrors, which run inside workers, must receive the whole.
Neither is awaited once it has stopped making progress.
"""

from collections.abc import Callable

from paceline.protocol.actions import Action, DiscardCheckpoint, SetAsideCheckpoint, notice
from paceline.protocol.completion import events
from paceline.protocol.completion.mirrors import STALLED_S, Mirrors
from paceline.protocol.completion.pending import KEPT_PENDING, PendingCheckpoints
from paceline.protocol.coordinator.checkpoints import CheckpointTracker
from paceline.protocol.coordinator.preemption import Preemption

STALLED = "the run stops waiting for checkpoint {number}, whose copy from {machines} has stalled for {limit_s:g} s"
STALLED_FIX = "; to resume from it, join again from the same folders"


class Completion:
    """Passes the checkpoints' outcomes to `report` in order, each with its problem or "". It omits a checkpoint that
    later ones have superseded while it waited, because their reports answer the same processes."""

    def __init__(
        self, tracker: CheckpointTracker, preemption: Preemption, report: Callable[[int, str], list[Action]]
    ) -> None:
        self.pending = PendingCheckpoints()
        self._mirrors = Mirrors()
        self._tracker = tracker
        self._preemption = preemption
        self._report = report
        self._unreported: dict[int, str] = {}
        self._written_s: dict[int, float] = {}
        self._keeps_stages = True

    def handle(self, event: events.CheckpointEvent, now_s: float) -> list[Action]:
        pending = self.pending
        out = list[Action]()
        match event:
            case events.FolderOpened():
                pending.on_complete(event.newest, now_s)
                for number, missing in event.pending.items():
                    pending.add(number, missing)
            case events.ManifestWritten():
                self._on_written(event, now_s)
            case events.StageAdvanced():
                pending.on_advanced(now_s)
            case events.StageReceived(number, rank, "") if pending.lacks(number, rank):
                pending.on_received(number, rank, now_s)
            case events.StageReceived(number, rank, problem) if pending.lacks(number, rank):
                out = self._on_copy_failed(number, problem, now_s)
            case events.CheckpointCompleted(number, ""):
                pending.on_complete(number, now_s)
                self._count_copy(number, now_s)
            case events.CheckpointCompleted(number, problem) if number in pending:
                out = self._on_copy_failed(number, problem, now_s)
            case events.MachinesFormed(count):
                pending.set_machines(count)
            case events.DisksLost():
                out = [SetAsideCheckpoint(self._drop(each, now_s)) for each in pending.unreachable(event)]
            case events.MachinesDismissed():
                pending.set_machines(0)
                self._keeps_stages = event.keeps_stages
            case events.MirrorAsked(mirror, has):
                if self._mirrors.on_asked(mirror, has, now_s):
                    self._count_copy(has, now_s)
            case events.MirrorRead(mirror):
                self._mirrors.on_read(mirror, now_s)
            case events.MirrorLeft(mirror):
                self._mirrors.on_left(mirror)
        return out + self.advance(now_s)

    def advance(self, now_s: float) -> list[Action]:
        """Do what the last event, or the passing of time, has made possible."""
        pending = self.pending
        reports = list[Action]()
        while (oldest := min(self._unreported, default=None)) is not None:
            if self._is_held(oldest, now_s):
                if not (warning := self._stall_warning(oldest, now_s)):
                    break
                reports.append(notice(warning))
            self._tracker.now_s = now_s  # The commit's time is part of its cost.
            reports += self._report(oldest, self._unreported.pop(oldest))
        urgent = oldest if oldest is not None and oldest in pending else None
        pending.choose(urgent, now_s)
        out: list[Action] = [DiscardCheckpoint(self._drop(number, now_s), "") for number in self._useless()]
        out += pending.requests(is_urgent=urgent is not None)
        return out + self._mirrors.offers(pending.newest_complete, now_s) + reports

    def _is_held(self, number: int, now_s: float) -> bool:
        """Return whether a checkpoint has yet to travel before it counts as saved."""
        is_mirrors_last = self._mirrors.is_any_connected and self._preemption.is_requested(number)
        if self._unreported[number] or not (self._is_exit(number) or is_mirrors_last):
            return False
        return number in self.pending or self._mirrors.is_any_behind(number, now_s)

    def _is_exit(self, number: int) -> bool:
        return number == self._tracker.last or self._preemption.awaits(number)

    def _stall_warning(self, number: int, now_s: float) -> str:
        """Return why a held checkpoint counts as saved while it is still pending, or "" if its copy may yet finish."""
        limit_s = max(STALLED_S, self._tracker.stop_s)
        if not (ranks := self.pending.stalled(number, limit_s, now_s)):
            return ""
        machines = " and ".join(f"machine {rank}" for rank in ranks)
        return STALLED.format(number=number, machines=machines, limit_s=limit_s) + STALLED_FIX * self._is_exit(number)

    def _useless(self) -> list[int]:
        """List the pending checkpoints to delete. Until machines have joined, any may be the only one they hold."""
        if not self._keeps_stages:
            return self.pending.unused(kept=0)
        superseded = self.pending.unused(KEPT_PENDING) if self.pending.machines else []
        return [number for number in superseded if number != self._tracker.last]

    def _drop(self, number: int, now_s: float) -> int:
        self.pending.forget(number, now_s)
        self._unreported.pop(number, None)
        return number

    def _on_written(self, written: events.ManifestWritten, now_s: float) -> None:
        self._unreported[written.number] = written.problem
        if written.problem:
            return
        if self._tracker.automatic is not None:
            self._written_s[written.number] = now_s
        if written.missing:
            self.pending.add(written.number, written.missing)
        else:
            self.pending.on_complete(written.number, now_s)

    def _on_copy_failed(self, number: int, problem: str, now_s: float) -> list[Action]:
        self.pending.forget(number, now_s)
        self._count_copy(number, now_s)
        if number not in self._unreported:
            return [DiscardCheckpoint(number, f"checkpoint {number} was not copied from the machines: {problem}")]
        self._unreported[number] = problem  # Its report shows the problem.
        return [DiscardCheckpoint(number, "")]

    def _count_copy(self, number: int, now_s: float) -> None:
        """Count the time for which a checkpoint has occupied a link after its commit."""
        if number in self._written_s:
            self._tracker.on_copied(now_s - self._written_s[number])
