"""Track failed workers that load their own data, which the dispatcher cannot reassign."""

from dataclasses import dataclass, field

from paceline.protocol.actions import Action, LogEvent, notice
from paceline.protocol.coordinator.training import Training
from paceline.protocol.dispatch import batch_dispatcher as batches
from paceline.protocol.membership.leases import is_rejoin


@dataclass(slots=True)
class MissingData:
    """`reasons` holds each failed rank until it registers again, or the run continues without its data."""

    wait_s: float
    reasons: dict[int, str] = field(default_factory=dict)
    since_s: dict[int, float] = field(default_factory=dict)

    def review(self, training: Training, can_wait: bool) -> list[Action]:
        """Keep the epoch open for the failed ranks, or record that their data is left out."""
        dispatcher = training.epochs.dispatcher
        out = list[Action]()
        if dispatcher.examples:
            self.reasons.clear()
        for rank, reason in sorted(self.reasons.items()):
            what = f"worker {rank} loads its own data and was lost ({reason})"
            if not can_wait or training.updates.stopping:
                del self.reasons[rank]
                text = f"{what}: its remaining data is left out"
                out.append(LogEvent("missing_data", {"worker": rank, "text": text}))
                if rank in dispatcher.awaited:
                    out += training.updates.dispatch(batches.StopAwaiting(rank))
            elif rank not in dispatcher.awaited:
                dispatcher.awaited.add(rank)
                training.progress.hold(rank)
                out.append(notice(f"{what}: the run waits up to {self.wait_s:g} s for a replacement with rank {rank}"))
        return out

    def on_register(self, rank: int, incarnation: int) -> list[Action]:
        """End the wait. A process that only reconnects cannot rewind its loop."""
        self.since_s.pop(rank, None)
        if self.reasons.pop(rank, None) is None or not is_rejoin(incarnation):
            return []
        return [notice(f"worker {rank} has reconnected, and does not repeat steps that it had not yet exchanged")]

    def overdue(self, now_s: float) -> list[int]:
        """Start the clock of each new failure, and return the ranks whose time is up."""
        return [rank for rank in sorted(self.reasons) if now_s - self.since_s.setdefault(rank, now_s) > self.wait_s]

    def error(self, rank: int) -> tuple[str, str, str]:
        """Return the class name, text and fix of the error for a rank that was not replaced."""
        return (
            "WorkerLost",
            f"worker {rank} was lost ({self.reasons[rank]}) and not replaced within {self.wait_s:g} s, and no other "
            "worker has its data",
            f"start a replacement with rank {rank}, allow more time with start_s or serve(wait_s=...), or set "
            'on_failure="continue" to train without that data',
        )
