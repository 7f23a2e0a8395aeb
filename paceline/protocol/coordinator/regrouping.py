"""Take the final checkpoint before a range of `machines` changes its group, and end the run so that it restarts."""

from paceline.errors import Interrupted, MachinesChanged, ServerLost, WorkerLost
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, broadcast
from paceline.protocol.coordinator.preemption import Preemption
from paceline.protocol.coordinator.state import RunState
from paceline.utils.records import Record

RETRY_S = 60.0
"""After the checkpoint for an arrival has failed, the next attempt waits this long."""


class Change(Record):
    """Why the run restarts, and what follows. Only a restart that `is_failure` counts towards the launcher's limit."""

    cause: str
    outcome: str = ""
    is_failure: bool = False


class Regrouping:
    """The hub calls `save_for_arrival`, `save_alone` or `restart`. A request to stop the run overrides all three.

    An arrival is optional, so whatever disturbs its checkpoint cancels it, and training goes on. After a loss, training
    cannot go on, so the run ends with or without that checkpoint.

    Attributes:
        is_alone: Whether the group has lost a machine, and its leader was asked to save without it.
        is_stopping: Whether a signal or the user has asked the run to end.
    """

    def __init__(self, run: RunState, preemption: Preemption) -> None:
        self.run = run
        self.is_alone = False
        self.is_stopping = False
        self._preemption = preemption
        self._change: Change | None = None
        self._is_preempted = False
        self._asked_s = 0.0
        self._refusal = ""
        """Why the leader does not save alone."""
        self._failed_s: float | None = None

    @property
    def is_active(self) -> bool:
        """Whether the final checkpoint that is under way is for a change of the group."""
        return self._change is not None

    @property
    def is_adding(self) -> bool:
        """Whether the checkpoint for an arrival is under way."""
        return self._change is not None and not self.is_alone

    # The hub's requests -----------------------------------------------------------------------------------------------

    def obstacle(self) -> str:
        """Return why no machine can be taken in now, or ""."""
        run = self.run
        if run.checkpoints.is_refused:
            return "the run saves no checkpoints"
        if run.training_phase or run.checkpoints.is_paused:
            return "only the first training phase can restart"
        if run.training is None or run.phase not in ("running", "saving"):
            return "the run has yet to make an update"
        is_leaving = run.sigterm_on or run.checkpoints.last is not None or not run.training.updates.workers
        if is_leaving or self.is_stopping or run.training.updates.stopping:
            return "the run is about to end or restart"
        if self._failed_s is not None and run.checkpoints.now_s - self._failed_s < RETRY_S:
            return "a checkpoint has failed"
        return ""

    def save_for_arrival(self, change: Change) -> list[Action]:
        """Restart after a checkpoint at the next batch. The caller has found no `obstacle`."""
        assert self.run.training is not None
        self._change = change
        self.run.is_regrouping = True
        return self.run.training.suspend()

    def cancel_arrival(self) -> list[Action]:
        """Turn the checkpoint for an arrival into an ordinary one."""
        if not self.is_adding:
            return []
        assert self.run.training is not None
        self._change = None
        self.run.is_regrouping = False
        self.run.checkpoints.last = None
        return self.run.training.end_turn()

    def save_alone(self, change: Change, now_s: float) -> list[Action]:
        """Ask the leader for a checkpoint that needs no other machine, and then restart."""
        run = self.run
        checkpoints = self.run.checkpoints
        if self.is_alone:  # A further machine was lost meanwhile.
            self._change = change
            return []
        if run.training is None or not run.training.updates.workers or run.phase != "running":
            return self.restart(change)
        if checkpoints.is_refused or run.training_phase or not any(run.versions):
            return self.restart(change)
        self._change = change
        self._asked_s = now_s
        self.is_alone = True
        run.is_regrouping = not self.is_stopping
        # Any earlier checkpoint or capture may need the lost machine's file, so nothing must wait for those.
        self._preemption.forget_waiting()
        checkpoints.suspend_afresh()
        due = m.CheckpointDue(checkpoints.number, last=True, alone=True)
        return broadcast(run.training.updates.workers, due) + run.training.end_turn()

    def restart(self, change: Change, problem: str = "") -> list[Action]:
        """End the run now, with the error that makes its launcher restart it."""
        if self.run.phase == "ended":
            return []
        unsaved = f" (machine 0 could not save alone, because {problem})" if problem else ""
        if self.is_stopping:
            ending = Interrupted if self._is_preempted else WorkerLost
            return self.run.abort(ending.__name__, f"{change.cause} while the run was stopping{unsaved}")
        error = ServerLost if change.is_failure else MachinesChanged
        what = change.cause + unsaved + (f", so {change.outcome}" if change.outcome else "")
        return self.run.abort(error.__name__, what, "see that machine's output" if change.is_failure else "")

    # The coordinator's events -----------------------------------------------------------------------------------------

    def on_stop(self) -> list[Action]:
        """Handle a request to end the run, before anything else does."""
        self.is_stopping = True
        self.run.is_regrouping = False
        return self.cancel_arrival()

    def observe(self, message: m.Message) -> list[Action]:
        """Handle a message, before anything else does."""
        match message:
            case m.Suspend(alone=False):
                self._is_preempted = True
                return self.on_stop()
            case m.RequestCheckpoint() | m.Interrupted():
                return self.on_stop()
            case m.CannotSaveAlone(number, reason) if self.is_alone and number == self.run.checkpoints.last:
                return self._on_refused(reason)
            case m.CannotCheckpoint(reason) if self.is_alone:
                assert self._change is not None
                return self.restart(self._change, reason)
            case m.CheckpointSaved(number, problem=problem) if problem:
                return self.on_checkpoint_ended(number, problem)
            case m.Finished() if self.is_alone:  # The leader had no step left that needed the lost machine.
                self.is_alone = False
                return self.cancel_arrival()
            case m.Suspend() | m.CannotCheckpoint() | m.Finished() | m.Failed() | m.EndPhase():
                return self.cancel_arrival()
        return []

    def on_checkpoint_ended(self, number: int, problem: str) -> list[Action]:
        """Handle a checkpoint that is saved or has failed, before anything else does."""
        if self._change is None or number != self.run.checkpoints.last:
            return []
        if problem and self.is_adding:
            self._failed_s = self.run.checkpoints.now_s
            return self.cancel_arrival()
        if self._is_preempted:  # The run ends as after any final checkpoint.
            return []
        return self.restart(self._change, problem and f"checkpoint {number} failed: {problem}")

    def check_timeout(self, now_s: float) -> list[Action]:
        """Stop waiting for a leader that does not save alone. An arrival waits for any evaluation, however long."""
        checkpoints = self.run.checkpoints
        if self._change is None or not self.is_alone or not checkpoints.is_due:
            return []
        if checkpoints.captured:  # It came while an earlier checkpoint was being written, and no other will follow.
            assert self.run.training is not None
            return self.run.training.end_turn()
        limit_s = checkpoints.stop_s + 2 * checkpoints.longest_pause_s
        if now_s - self._asked_s > limit_s:
            return self.restart(self._change, self._refusal or f"it did not answer within {limit_s:.0f} s")
        return self._on_refused(self._refusal) if self._refusal else []

    def _on_refused(self, reason: str) -> list[Action]:
        """Restart, but first let an earlier checkpoint be written, which may be usable."""
        assert self._change is not None
        self._refusal = reason
        checkpoints = self.run.checkpoints
        is_writing = checkpoints.saving is not None or checkpoints.is_committing
        return [] if is_writing else self.restart(self._change, reason)
