"""End a run in order: a worker saves the final weights, the shards finish their files, and the servers exit."""

import contextlib
import math

from paceline.errors import WorkerLost
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, EndRun, LogEvent, SendTo, broadcast, notice
from paceline.protocol.coordinator.state import RunState

RANK_ZERO_MISSING = (
    "rank 0 left before the end of its script, so the later code under `if worker.rank == 0:` has not run on any "
    "worker. The run folder has the final weights, in model.safetensors"
)
STOPPED_EARLY = "the run was stopped on the machine that started it, so the script ends inside its training loop"

CHECKPOINT_WAIT_S = 15.0
"""How long an unfinished checkpoint may take after the final weights. Servers under another launcher get 20 s."""

CHECKPOINT_DROPPED = "the final weights are saved, so the run stops waiting for the disk to take its latest checkpoint"


class Shutdown:
    """Owns the "saving" phase. `saver` is the worker that is writing the final weights."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.saver: int | None = None
        self._tables_saved: set[int] = set()
        self._checkpoint_deadline_s = math.inf

    def interrupt(self) -> list[Action]:
        """Stop training, and save the progress from wherever the weights still exist."""
        run = self.run
        run.interrupted = True
        if run.phase in ("saving", "ended"):
            return []
        if run.training is not None and run.phase == "running" and run.unfinished:
            if run.training.updates.stopping:  # A script that has called `stop()` is at its ordinary end.
                return []
            run.training.is_cut_short = True
            workers = sorted(run.unfinished)
            out = broadcast(filter(run.admission.is_external, workers), m.Notice(STOPPED_EARLY))
            out += broadcast(workers, m.RunStopped())
            return out + run.training.receive(workers[0], 0, m.Stop())
        if run.standby:
            return self.end_without_workers("", "")
        is_saved = run.checkpoints.number > 0 and run.checkpoints.is_recent
        if run.training is not None and run.phase == "running" and not is_saved:  # only the shards have the weights
            return run.training.suspend() + run.training.end_turn()
        return run.abort("Interrupted", "the run was interrupted on the serving machine")

    def end_without_workers(self, what: str, fix: str) -> list[Action]:
        """End a run in which no worker is training. This is an error unless a finished worker is on standby."""
        if self.run.phase == "running" and self.run.missing.reasons and not self.run.interrupted:
            return self.run.abort(*self.run.missing.error(min(self.run.missing.reasons)))
        if not self.run.standby or self.run.training is None:
            return self.run.abort("WorkerLost", what, fix)
        return self.start_save(self.run.training.backend.choose_saver(min(self.run.standby)))

    def fail_without_workers(self, failure: m.Failed) -> list[Action]:
        """End the run with the last worker's error, after a checkpoint of any progress that only the shards have."""
        run = self.run
        run.failure = failure
        if run.training is None or not run.can_save_alone():
            return run.abort()
        return run.training.suspend() + run.training.end_turn()

    def save_then_abort(self, rank: int, failure: m.Failed) -> list[Action]:
        """Abort the other workers, and let the worker whose script raised save the weights before the run fails."""
        assert self.run.training is not None
        self.run.failure = failure
        self.run.standby.clear()
        others = sorted(self.run.connected - {rank})
        out = self._dismiss(others, m.Abort(failure.error, failure.what, failure.fix))
        for other in others:
            out += self.run.training.backend.leave(other)
        return out + self.start_save(rank)

    def start_save(self, rank: int) -> list[Action]:
        """Send `rank` the final weights to save, and dismiss the other standby workers."""
        run = self.run
        assert run.training is not None
        out = run.retire(rank, "finished") + run.training.backend.finish()
        out += self._dismiss(sorted(run.standby - {rank}), m.Goodbye(False, run.versions))
        self.saver = rank
        run.phase = "saving"
        if run.has_lost_rank_zero and run.failure is None and not run.interrupted:
            out.append(LogEvent("rank_zero_missing", {"text": RANK_ZERO_MISSING}))
        if overdue := run.checkpoints.overdue_warning(sum(run.versions), is_end=True):
            out.append(notice(overdue))
        if not any(run.versions):
            out.append(notice("no optimizer step was applied: the saved weights are the initial weights"))
        out += run.training.backend.send_weights([rank], run.versions, everything=True)
        if self._has_unsaved_tables():
            out += run.training.backend.command(m.SaveTables())
        return [*out, SendTo(("worker", rank), m.Goodbye(True, run.versions))]

    def cancel_save(self) -> None:
        """Return to the running phase after the saver has left, so that another worker can save."""
        run = self.run
        assert run.training is not None
        assert self.saver is not None
        for rank in (*sorted(run.standby), self.saver):  # `start_save` has dismissed the standby workers.
            with contextlib.suppress(WorkerLost):  # A lost model is reported to the next worker that joins.
                run.training.backend.leave(rank)
        run.standby.clear()
        self.saver = None
        run.phase = "running"

    def on_weights_saved(self, rank: int, incarnation: int, now_s: float) -> list[Action]:
        self.saver = None
        self._checkpoint_deadline_s = now_s + CHECKPOINT_WAIT_S
        out = self.run.remove(rank, incarnation, "finished")
        if self.run.reconnect_s.get(rank):  # Without a confirmation, it would reconnect and save again.
            out.append(SendTo(("worker", rank), m.Goodbye(False, self.run.versions)))
        return out + self.end_if_saved(now_s)

    def on_tables_saved(self, shard: int, now_s: float) -> list[Action]:
        self._tables_saved.add(shard)
        return self.end_if_saved(now_s)

    def end_if_saved(self, now_s: float) -> list[Action]:
        """End the run once it has the final weights, the tables, and any checkpoint that the servers were writing."""
        if self.run.phase != "saving" or self.saver is not None or self._has_unsaved_tables():
            return []
        # Machines write their checkpoints themselves, and losing one during the wait would restart a finished run.
        if self.run.is_pooled or not self.run.checkpoints.is_finishing:
            return self.end()
        return [] if now_s < self._checkpoint_deadline_s else [notice(CHECKPOINT_DROPPED), *self.end()]

    def end(self) -> list[Action]:
        """Shut the servers down, or report the failure that was held back for the save."""
        if self.run.failure is not None:
            return self.run.abort()
        self.run.phase = "ended"
        return [*[SendTo(("server", index), m.Shutdown()) for index in range(self.run.servers)], EndRun()]

    def _has_unsaved_tables(self) -> bool:
        layout = self.run.initial.layout
        return layout is not None and bool(layout.tables) and len(self._tables_saved) < self.run.servers

    def _dismiss(self, ranks: list[int], message: m.Message) -> list[Action]:
        """Send workers their last message, and end their leases so that their exit does not count as a failure."""
        for rank in ranks:
            self.run.membership.seen_s.pop(("worker", rank), None)
        return broadcast(ranks, message)
