"""Fault tolerance: decide whether the run continues, waits or ends when a process finishes, fails or times out."""

import math
from collections.abc import Mapping

from paceline.errors import CheckFailed, CheckpointUnusable, PacelineError, TooFewMachines, WorkerLost, by_name
from paceline.protocol import messages as m
from paceline.protocol.actions import LEFT_ON_REQUEST, LEFT_WITH_CHECKPOINT, Action, LogEvent, SendTo, notice
from paceline.protocol.coordinator.shutdown import Shutdown
from paceline.protocol.coordinator.startup import Startup
from paceline.protocol.coordinator.state import UNPREPARED, RunState
from paceline.protocol.membership import leases
from paceline.protocol.membership.leases import Member

LARGE_UPLOAD_BYTES = 256_000

ENDED_EARLY = (
    "Ctrl-C on {machine} has ended the run early, so the saved model is partly trained. If the run has a "
    "checkpoint, continue it with --resume {folder}"
)
NEVER_PREPARED = (
    "no worker has called prepare(): each ran alone, and nothing was trained together; give model, optimizer and "
    "loader to worker.prepare()"
)


class Departures:
    """Applies the job's failure setting. `timed_out` holds the incarnation of each worker whose lease expired while its
    link stayed open. Such a worker may only be suspended, and may rejoin."""

    def __init__(self, run: RunState, startup: Startup, shutdown: Shutdown) -> None:
        self.run = run
        self.startup = startup
        self.shutdown = shutdown
        self.timed_out: dict[int, int] = {}
        self._has_any_finished = False
        self._last_error: m.Failed | None = None
        """The error of the last worker that left while it was training, if it had one."""

    def on_finished(self, rank: int, incarnation: int, early: bool, now_s: float) -> list[Action]:
        """Handle the end of a script: its worker saves the final weights, goes on standby, or exits."""
        run = self.run
        self._has_any_finished |= not early and rank in run.registered
        awaited = set(run.missing.reasons) if run.phase == "running" else set()
        has_others = bool((run.expected | run.unfinished | awaited) - {rank})
        is_optional = run.is_optional(rank)
        if run.training is not None and rank in run.registered and run.phase == "running":
            backend = run.training.backend
            must_stay = backend.needs_finished_workers
            if early and is_optional and (has_others or not must_stay):
                return [*self.remove_optional(rank, incarnation, LEFT_ON_REQUEST, now_s), self._goodbye(rank)]
            if not has_others and (must_stay or not run.standby):
                run.standby.add(rank)
                # The first worker may have changed buffers after its last step, as when it alone calibrates.
                nearest = min(run.standby - run.remote or run.standby)
                machine = run.ctrl_c_on.get(rank) or "a joined machine"
                warning = ENDED_EARLY.format(machine=machine, folder=run.logs.folder.removesuffix("/log"))
                run.has_ended_early = early and not (run.interrupted or self._has_any_finished)
                out = [notice(warning), LogEvent("ended_early", {})] if run.has_ended_early else []
                return out + run.retire(rank, "finished") + self.shutdown.start_save(backend.choose_saver(nearest))
            is_backup = not is_optional and (run.interrupted or run.on_failure != "stop")
            if must_stay or (not run.standby and (is_backup or self._spares_upload(rank))):
                run.standby.add(rank)
                return run.retire(rank, "finished") + run.training.end_turn()
        elif is_optional:
            reason = LEFT_ON_REQUEST if early else UNPREPARED
            return [*self.remove_optional(rank, incarnation, reason, now_s), self._goodbye(rank)]
        out = [] if rank in run.registered else [self._warn_unprepared(rank, has_others)]
        out += [*run.remove(rank, incarnation, "finished"), self._goodbye(rank)]
        if not (has_others or run.standby) and run.phase == "running" and any(run.versions):
            what = f"no worker is left to save the weights; the last, worker {rank}: {UNPREPARED}"
            return out + self.shutdown.end_without_workers(what, f"see {run.logs.of(('worker', rank))}")
        if not has_others:
            return out + (self.shutdown.start_save(min(run.standby)) if run.standby else self.shutdown.end())
        return out + self.startup.set_up_if_ready()

    def on_error(self, member: Member, incarnation: int, failure: m.Failed, now_s: float) -> list[Action]:
        """End the run with a process's error. An optional worker ends it only as the last to train, or the saver."""
        run = self.run
        role, index = member
        # Machines that cannot hold the model have no weights to save, and would fail again if they simply rejoined.
        if member == ("worker", self.shutdown.saver) or failure.error == TooFewMachines.__name__:
            return run.abort(failure.error, failure.what, failure.fix)
        if failure.error == CheckpointUnusable.__name__:  # The launcher starts the run from its beginning.
            return run.abort(failure.error, failure.what, failure.fix)
        if issubclass(by_name(failure.error), CheckFailed):  # The weights are suspect, so nobody may save them.
            return run.abort(failure.error, failure.what, failure.fix)
        was_training = role == "worker" and run.phase == "running" and index in run.registered
        if role == "worker" and run.is_optional(index) and (run.unfinished - {index} or not was_training):
            return [*self.remove_optional(index, incarnation, failure.what, now_s, failure), self._goodbye(index)]
        if was_training and any(run.versions):
            return self.shutdown.save_then_abort(index, failure)
        return run.abort(failure.error, failure.what, failure.fix)

    def on_disconnect(self, member: Member, incarnation: int, reason: str, now_s: float) -> list[Action]:
        """Treat a closed link as a failure, unless its process had already been dismissed."""
        out: list[Action] = []
        role, index = member
        if role == "worker" and self.timed_out.get(index) == incarnation:
            del self.timed_out[index]
            out += self._check_remaining(index, reason, now_s)
        for lost in leases.step(self.run.membership, leases.Depart(member, incarnation, reason)):
            if isinstance(lost, leases.Departed):
                out += self.on_lost(lost, now_s)
        return out

    def on_replaced(self, old: leases.Departed, incarnation: int, now_s: float) -> list[Action]:
        """Handle a new connection for a live rank. A process that only rejoins, as after Ctrl-C, keeps its replica."""
        run = self.run
        role, index = old.member
        if role == "worker" and leases.is_rejoin(incarnation) and run.training is not None and run.phase == "running":
            run.training.backend.expect_back(index, now_s + run.start_s)
        return self.on_lost(old, now_s)

    def expire_leases(self, now_s: float) -> list[Action]:
        """Remove silent processes. A sole training worker gets more time, because no other could take over."""
        run = self.run
        out = list[Action]()
        is_lone = len(run.unfinished) == 1 and run.phase == "running" and run.on_failure != "stop"
        lone: Member | None = ("worker", min(run.unfinished)) if is_lone else None
        for lost in leases.step(run.membership, leases.Tick(now_s, lone, run.start_s)):
            if isinstance(lost, leases.Departed):
                if lost.member[0] == "worker":
                    self.timed_out[lost.member[1]] = lost.incarnation
                out += self.on_lost(lost, now_s)
                out += [] if run.phase == "ended" else [SendTo(lost.member, m.LeaseExpired())]
        return out

    def check_missing(self, now_s: float) -> list[Action]:
        """End a run that cannot wait any longer for a failed worker's own data."""
        run = self.run
        if run.training is None or run.phase != "running" or not run.missing.reasons:
            return []
        if run.checkpoints.last is not None and run.checkpoints.is_due and run.training.updates.stalled:
            return run.abort("Interrupted", "the run was ended by SIGTERM while it waited for a replacement worker")
        if math.isinf(run.admission.wait_s) and not (run.connected or self._has_any_finished):
            run.missing.since_s.clear()  # A served run outlasts the failure of all its workers.
        overdue = run.missing.overdue(now_s)
        for rank in overdue:
            if rank not in run.loading or now_s - run.missing.since_s[rank] > run.admission.loading_s:
                return run.abort(*run.missing.error(rank))
        return run.name_loading(set(overdue)) + run.review_missing()

    def check_timeout(self, now_s: float) -> list[Action]:
        """End a run that has had no workers for too long."""
        run = self.run
        wait_s = self.run.admission.wait_s
        if run.empty_since_s is None or now_s - run.empty_since_s <= wait_s:
            return []
        if run.loading:
            if now_s - run.empty_since_s <= run.admission.loading_s:
                return run.name_loading(run.loading)
            wait_s = run.admission.loading_s
        run.empty_since_s = None
        what = f"no worker rejoined within {wait_s:g} s"
        return self.shutdown.end_without_workers(what, f"see the logs in {run.logs.folder}")

    @property
    def absent(self) -> Mapping[int, float]:
        """The deadlines of the disconnected workers that hold a current replica."""
        run = self.run
        return run.training.backend.absent if run.training is not None and run.phase == "running" else {}

    def expire_absent(self, now_s: float) -> list[Action]:
        """Stop waiting for workers that have not reconnected in time, or by the time of an interrupt."""
        unwanted = self.absent.keys() - self.run.connected if self.run.interrupted else set()
        overdue = [rank for rank, until_s in self.absent.items() if now_s > until_s or rank in unwanted]
        return [action for rank in overdue for action in self.give_up_on(rank)]

    def give_up_on(self, rank: int) -> list[Action]:
        """Forget a disconnected worker's replica. Losing the last one is handled like losing a server's shard."""
        run = self.run
        if run.training is None or rank not in self.absent:
            return []
        try:
            run.training.backend.give_up_on(rank)
        except WorkerLost as lost:
            restarts = run.checkpoints.is_wanted and run.on_failure == "restart" and not run.interrupted
            return run.abort("ServerLost" if restarts else "WorkerLost", lost.what, lost.fix)
        return []

    def on_lost(self, lost: leases.Departed, now_s: float) -> list[Action]:
        """Handle a process that disconnected, timed out or was replaced before it had finished."""
        run = self.run
        reason = lost.reason
        role, index = lost.member
        who = run.name_worker(index)
        see_log = f"see {run.logs.of(lost.member)}"
        if run.phase == "ended":
            return []
        if role == "server":
            return run.abort("ServerLost", f"server {index} was lost: {reason}", f"{see_log}; start the run again")
        if index in run.suspended:
            reason = LEFT_WITH_CHECKPOINT
        if ended := self._end_lockstep(index, reason) or self._restart_only_holder(index, reason, now_s):
            return ended
        if run.is_optional(index):
            if run.training is not None and index in run.reconnect_s:
                run.training.backend.expect_back(index, now_s + run.lease_s + run.reconnect_s[index])
            return self.remove_optional(index, lost.incarnation, reason, now_s)
        if run.phase == "saving" and index == self.shutdown.saver:
            return run.abort("WorkerLost", f"{who} was lost while saving the weights: {reason}", see_log)
        if run.phase == "gathering" and run.on_failure != "stop":
            out = run.remove(index, lost.incarnation, reason)
            if run.on_failure == "restart":
                run.expected.add(index)
            elif not run.interrupted:
                out.append(notice(f'worker {index} was lost ({reason}); on_failure = "continue" starts without it'))
            if run.expected or run.registered:
                return out + self.startup.set_up_if_ready()
            return out + run.abort("WorkerLost", f"no worker is left; the last, worker {index}: {reason}", see_log)
        if run.phase not in ("running", "saving"):
            return run.abort("WorkerLost", f"{who} was lost before training began: {reason}", see_log)
        if run.on_failure == "stop":
            fix = f'{see_log}; set on_failure="continue" to keep training with the other workers'
            if run.is_pooled:
                fix = f'{see_log}; set save_every and on_failure="restart" to continue from a checkpoint'
            elif not (run.connected | run.expected) - {index}:
                fix = f'{see_log}; set on_failure="restart" to replace a lost worker'
            return run.abort("WorkerLost", f"{who} was lost: {reason}", fix)
        return run.remove(index, lost.incarnation, reason) + self._check_remaining(index, reason, now_s)

    def refuse(self, rank: int, error: PacelineError, now_s: float) -> list[Action]:
        """Send an optional worker away with an error, and continue without it."""
        failure = m.Failed(type(error).__name__, error.what, error.fix)
        out = self.remove_optional(rank, self.run.membership.incarnations["worker", rank], error.what, now_s, failure)
        return [*out, SendTo(("worker", rank), m.Abort(failure.error, failure.what, failure.fix))]

    def refuse_early_guests(self, rank: int, register: m.Register, now_s: float) -> list[Action]:
        """Compare the optional workers that came first with a launched one, which defines the run."""
        run = self.run
        out = list[Action]()
        if run.phase == "gathering" and not run.is_optional(rank) and all(map(run.is_optional, run.registered)):
            for guest, registered in sorted(run.registered.items()):
                try:
                    self.startup.compare({rank: register}, guest, registered)
                except PacelineError as error:
                    out += self.refuse(guest, error, now_s)
        return out

    def remove_optional(
        self, rank: int, incarnation: int, reason: str, now_s: float, failure: m.Failed | None = None
    ) -> list[Action]:
        """Remove an optional worker, and hand its duties in start-up or shutdown to another worker.

        If the last workers leave with errors, the run ends, because their replacements would meet the same ones.
        """
        run = self.run
        out = list[Action]()
        if ended := self._end_lockstep(rank, reason):
            return ended
        if run.phase != "saving" and rank not in run.registered and rank not in run.standby:
            out.append(self._explain_early_exit(rank, reason, failure))
        if run.training is not None and rank in run.training.updates.workers:
            self._last_error = failure
        out += run.remove(rank, incarnation, reason)
        if failure and self._last_error and run.phase == "running" and not (run.unfinished or run.standby):
            return out + self.shutdown.fail_without_workers(self._last_error)
        out += self.startup.await_replacement(rank, reason)
        if run.phase == "initialising" and rank == self.startup.provider:
            out += self.startup.restart()
        elif run.phase == "saving" and rank == self.shutdown.saver:
            if run.failure is not None:
                return out + run.abort()
            self.shutdown.cancel_save()
        else:
            out += self.startup.set_up_if_ready()
        return out + self._check_remaining(rank, reason, now_s)

    def _explain_early_exit(self, rank: int, reason: str, failure: m.Failed | None) -> Action:
        if not self.run.is_pooled:
            return notice(f"worker {rank} left before it started training: {reason}")
        has_fix = failure is not None and failure.fix and failure.error != "RestartRequired"  # Those rejoin unasked.
        fix = f" Fix: {failure.fix}." if failure is not None and has_fix else ""
        waits = "" if self.run.interrupted else " The run waits until the machines join again, or you stop it"
        return notice(f"training could not start: {reason}.{fix}{waits}")

    def _end_lockstep(self, rank: int, reason: str) -> list[Action]:
        """Restart or end a run that cannot replace this worker alone, because the others would be ahead of it."""
        run = self.run
        register = self.run.registered.get(rank)
        if run.phase != "running" or run.on_failure != "restart" or register is None or not register.data.in_lockstep:
            return []
        what = f"worker {rank} was lost ({reason}), and a Trainer, accelerate or Lightning loop needs all its workers"
        if run.is_pooled:
            what = f"{run.sigterm_on.get(rank) or 'a machine'} was lost ({reason})"
        if run.checkpoints.is_wanted:  # The launcher answers ServerLost by restarting from the last checkpoint.
            return run.abort("ServerLost", what, f"see {run.logs.of(('worker', rank))}")
        if run.workers == 1:
            return []  # It may reconnect.
        fix = 'set save_every to restart from a checkpoint, or on_failure="continue" to train without its data'
        return run.abort("WorkerLost", what, fix)

    def _restart_only_holder(self, rank: int, reason: str, now_s: float) -> list[Action]:
        """Restart from a checkpoint if the run's only worker held the model, and will not reconnect with it."""
        run = self.run
        restarts = run.checkpoints.is_wanted and run.on_failure == "restart" and not run.interrupted
        is_only = run.registered.keys() == {rank} and run.phase == "running"
        if run.training is None or not (restarts and is_only) or rank in run.reconnect_s or self.absent:
            return []
        run.training.backend.expect_back(rank, now_s)  # It ignores a worker that holds no weights of its own.
        what = f"{run.name_worker(rank)} was lost ({reason}), and no other process has its weights"
        return run.abort("ServerLost", what, f"see {run.logs.of(('worker', rank))}") if self.absent else []

    def _check_remaining(self, last: int, reason: str, now_s: float) -> list[Action]:
        """If no worker is training, wait for one to join, or end the run if none can."""
        run = self.run
        if run.phase in ("saving", "ended") or run.expected or run.unfinished:
            return []
        if not run.interrupted and (run.on_failure == "restart" or self.timed_out or not run.admission.launched):
            run.empty_since_s = now_s
            return []
        what = f"no worker is left; the last, worker {last}: {reason}"
        if run.is_pooled:
            what = f"the machines have left: {reason}"
        return self.shutdown.end_without_workers(what, f"see {run.logs.of(('worker', last))}")

    def _spares_upload(self, rank: int) -> bool:
        """Return whether a finished worker should stay to save, because all others would upload a large file."""
        is_last_local = self.run.registered.keys() - self.run.remote == {rank}
        return is_last_local and sum(chunk.nbytes for chunk in self.run.initial.to_upload()) >= LARGE_UPLOAD_BYTES

    def _warn_unprepared(self, rank: int, has_others: bool) -> Action:
        if has_others:
            return notice(f"worker {rank} returned before prepare(); the others continue without it")
        return notice(NEVER_PREPARED if self.run.phase == "gathering" else f"worker {rank} returned before prepare()")

    def _goodbye(self, rank: int) -> Action:
        return SendTo(("worker", rank), m.Goodbye(False, self.run.versions))
