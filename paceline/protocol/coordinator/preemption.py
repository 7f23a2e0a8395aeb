"""Answer signals with a checkpoint. SIGTERM then ends the run or releases one worker, and Ctrl-C gets a reply."""

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, broadcast, notice
from paceline.protocol.coordinator.shutdown import Shutdown
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.leases import Member

HUNG_FIX = "if a step or an evaluation needs that long, raise stop_s"


class Preemption:
    """Handles `Suspend` and `RequestCheckpoint`, which any number of processes may send in any phase."""

    def __init__(self, run: RunState, shutdown: Shutdown) -> None:
        self.run = run
        self._shutdown = shutdown
        self._leaving: dict[tuple[int, int], int] = {}
        """The checkpoint that each preempted worker, by rank and incarnation, waits for."""
        self._requests: dict[Member, int] = {}
        """The checkpoint that each interrupted process waits for."""
        self._due_since_s: float | None = None
        self._is_postponed = False
        """Whether SIGTERM came while the final weights were being saved. It applies if their worker leaves first."""

    def suspend_run(self) -> list[Action]:
        """Request the final checkpoint, or end the run at once if there is nothing new that it could hold."""
        run = self.run
        self._is_postponed = run.phase == "saving"
        if self._is_postponed or run.checkpoints.last is not None:
            return []
        if run.training is None or run.phase != "running":
            return run.abort("Interrupted", "the run was ended by SIGTERM before training began")
        if run.checkpoints.is_refused:
            return self._end_with_weights()
        if run.training.updates.workers:
            return run.training.suspend()
        if run.can_save_alone():
            return run.training.suspend() + run.training.end_turn()
        return run.abort("Interrupted", "the run was ended by SIGTERM while it had no workers")

    def suspend_worker(self, rank: int, incarnation: int) -> list[Action]:
        """Request a checkpoint after which this worker leaves. A run that cannot do without it is suspended."""
        run = self.run
        checkpoints = self.run.checkpoints
        if not run.is_optional(rank):
            return self.suspend_run()
        if run.phase == "saving" or checkpoints.last is not None:
            return []  # It leaves when the run ends.
        if run.training is None or rank not in run.training.updates.workers or checkpoints.is_refused:
            return [SendTo(("worker", rank), m.Abort("Interrupted", f"{self._name(rank)} was ended by SIGTERM", ""))]
        self._leaving[rank, incarnation] = checkpoints.number
        return self._make_due()

    def request(self, member: Member) -> list[Action]:
        """Take a checkpoint while training continues, and then reply. If none can be taken, reply at once."""
        run = self.run
        checkpoints = self.run.checkpoints
        if not (checkpoints.is_enabled and self._is_training() and any(run.versions)):
            return [SendTo(member, m.CheckpointDone())]
        if checkpoints.last is not None:
            return []  # The run ends with that checkpoint.
        self._requests[member] = checkpoints.number
        return self._make_due()

    def refuse(self, reason: str) -> list[Action]:
        """Turn automatic checkpoints off, and answer everyone who waits for one."""
        run = self.run
        checkpoints = self.run.checkpoints
        if checkpoints.automatic is None or checkpoints.is_refused:
            return []
        was_suspending = checkpoints.last == checkpoints.number
        checkpoints.refuse()
        out = [notice(f"this run saves no checkpoints: {reason}. After a failure, it loses all of its work")]
        out += broadcast(sorted(run.registered), m.CheckpointDue(-1))
        out += self._release(checkpoints.number, "no checkpoint was saved", "Interrupted")
        return out + (self._end_with_weights() if was_suspending else [])

    def forget_waiting(self) -> None:
        """Answer nobody who waits for a checkpoint, because the run ends with a later one."""
        self._leaving.clear()
        self._requests.clear()

    def awaits(self, number: int) -> bool:
        """Return whether a preempted worker would leave after checkpoint `number`."""
        return any(awaited <= number for awaited in self._leaving.values())

    def is_requested(self, number: int) -> bool:
        """Return whether an interrupted process waits for checkpoint `number`."""
        return any(awaited <= number for awaited in self._requests.values())

    def release_workers(self, number: int, problem: str) -> list[Action]:
        """Answer the processes that waited for checkpoint `number`, unless the final checkpoint still needs them."""
        if self.run.checkpoints.last is not None:
            return []
        outcome = f"was not saved: {problem}" if problem else "was saved"
        return self._release(number, f"checkpoint {number} {outcome}", "SaveError" if problem else "Suspended")

    def check_timeout(self, now_s: float) -> list[Action]:
        """Stop waiting for a checkpoint that the workers do not reach."""
        if self._is_postponed:
            return self.suspend_run()
        checkpoints = self.run.checkpoints
        is_awaited = self._leaving or self._requests or checkpoints.last is not None
        if not (is_awaited and checkpoints.is_due) or checkpoints.saving is not None or self.run.phase != "running":
            self._due_since_s = None
            return []
        if self._due_since_s is None:
            self._due_since_s = now_s
        if checkpoints.last is None and not self._is_training():
            return self._release(checkpoints.number, "", "Interrupted")
        if now_s - self._due_since_s <= (limit_s := checkpoints.stop_s + 2 * checkpoints.longest_pause_s):
            return []
        who = "the script" if self.run.is_pooled else "a worker"
        problem = f"{who} did not reach its next batch within {limit_s:.0f} s"
        if checkpoints.last is not None:
            return self._end_hung(problem)
        return self._release(checkpoints.number, f"no checkpoint was saved, because {problem}", "Interrupted")

    def _name(self, rank: int) -> str:
        return self.run.sigterm_on.get(rank) or self.run.name_worker(rank)

    def _is_training(self) -> bool:
        run = self.run
        return run.phase == "running" and run.training is not None and bool(run.training.updates.workers)

    def _make_due(self) -> list[Action]:
        checkpoints = self.run.checkpoints
        assert self.run.training is not None
        checkpoints.is_due = checkpoints.needs_fsync = True
        return broadcast(self.run.training.updates.workers, m.CheckpointDue(checkpoints.number, last=True))

    def _release(self, number: int, outcome: str, error: str) -> list[Action]:
        """Reply to the requests for checkpoints up to `number`, and dismiss the preempted workers with `error`."""
        run = self.run
        out = list[Action]()
        for asker in [asker for asker, awaited in self._requests.items() if awaited <= number]:
            del self._requests[asker]
            out.append(SendTo(asker, m.CheckpointDone(outcome)))
        for rank, incarnation in [worker for worker, awaited in self._leaving.items() if awaited <= number]:
            del self._leaving[rank, incarnation]
            member = run.training.updates.workers.get(rank) if run.training is not None else None
            if member is not None and member.incarnation == incarnation:
                run.reconnect_s[rank] = 0.0  # Its replica will not come back.
                if error == "Suspended":
                    run.suspended.add(rank)
                what = f"{self._name(rank)} left after SIGTERM or SIGHUP, and {outcome}"
                who = "each exited machine" if run.sigterm_on.get(rank) else "the worker"
                fix = f"start {who} again to rejoin"
                out.append(SendTo(("worker", rank), m.Abort(error, what, fix)))
        return out

    def _end_with_weights(self) -> list[Action]:
        """End a run that has no checkpoints as Ctrl-C does, which saves the weights."""
        self.run.failure = self.run.failure or m.Failed("Interrupted", "the run was ended by SIGTERM", "")
        return self._shutdown.interrupt()

    def _end_hung(self, problem: str) -> list[Action]:
        """Give up on all workers, and let the shards write the final checkpoint if they have a progress report."""
        run = self.run
        assert run.training is not None
        what = f"the run was ended by SIGTERM, and {problem}"
        has_report = not run.connected.isdisjoint(run.training.progress.reports)
        run.checkpoints.may_save_alone |= has_report and not run.interrupted
        if not run.can_save_alone():
            return run.abort("Interrupted", f"{what}, so it saved no new checkpoint", HUNG_FIX)
        out = [notice(f"{problem}, so the servers save the checkpoint alone; {HUNG_FIX}")]
        run.interrupted = True
        # Workers that have stepped or captured go first, so that no update or checkpoint begins with only a few.
        ready = {*run.checkpoints.captured}.union(*(rounds.state.waiting for rounds in run.training.updates.rounds))
        for rank in sorted(run.connected, key=lambda rank: (rank not in ready, rank)):
            run.bystanders.add(("worker", rank))
            out += run.remove(rank, run.membership.incarnations["worker", rank], "the run was suspended")
        return out + run.training.end_turn()
