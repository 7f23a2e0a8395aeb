"""Answer SIGTERM: save a checkpoint, and then end the run or release a single preempted worker."""

from __future__ import annotations

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, broadcast
from paceline.protocol.coordinator.state import RunState


class Preemption:
    """Handles `Suspend`, which any number of processes may send in any phase."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._leaving: dict[tuple[int, int], int] = {}
        """The checkpoint that each preempted worker, by rank and incarnation, waits for."""

    def suspend_run(self) -> list[Action]:
        """Request the final checkpoint, or end the run at once if no worker could contribute to one."""
        run = self.run
        if run.phase == "saving" or run.checkpoints.last is not None:
            return []
        if run.training is None or run.phase != "running":
            return run.abort("Interrupted", "the run was ended by SIGTERM before training began")
        if not run.training.updates.workers:
            return run.abort("Interrupted", "the run was ended by SIGTERM while it had no workers")
        return run.training.suspend()

    def suspend_worker(self, rank: int, incarnation: int) -> list[Action]:
        """Request a checkpoint after which this worker leaves. A run that cannot do without it is suspended."""
        run, checkpoints = self.run, self.run.checkpoints
        if not run.is_optional(rank) or run.phase == "saving" or checkpoints.last is not None:
            return self.suspend_run()
        if run.training is None or rank not in run.training.updates.workers:
            return [SendTo(("worker", rank), m.Abort("Interrupted", f"worker {rank} was ended by SIGTERM", ""))]
        self._leaving[rank, incarnation] = checkpoints.number
        checkpoints.is_due = checkpoints.needs_fsync = True
        return broadcast(run.training.updates.workers, m.CheckpointDue(checkpoints.number, last=True))

    def awaits(self, number: int) -> bool:
        """Return whether a preempted worker would leave after checkpoint `number`."""
        return any(awaited <= number for awaited in self._leaving.values())

    def release_workers(self, number: int, problem: str) -> list[Action]:
        """Dismiss the workers that waited for checkpoint `number`, unless the final checkpoint still needs them."""
        run, out = self.run, list[Action]()
        if run.training is None or run.checkpoints.last is not None:
            return []
        for rank, incarnation in [worker for worker, awaited in self._leaving.items() if awaited <= number]:
            del self._leaving[rank, incarnation]
            member = run.training.updates.workers.get(rank)
            if member is not None and member.incarnation == incarnation:
                run.reconnect_s[rank] = 0.0  # Its replica will not come back.
                outcome = f"was not saved: {problem}" if problem else "was saved"
                what = f"worker {rank} left after SIGTERM, and checkpoint {number} {outcome}"
                abort = m.Abort("SaveError" if problem else "Suspended", what, "start the worker again to rejoin")
                out.append(SendTo(("worker", rank), abort))
        return out
