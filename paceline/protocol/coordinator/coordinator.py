"""The coordinator's entry points, which route connections, messages and clock ticks to its collaborators."""

from collections.abc import Collection

from paceline.errors import PacelineError, RunOver
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo
from paceline.protocol.completion.events import CheckpointEvent, Holdings
from paceline.protocol.coordinator import message_validation
from paceline.protocol.coordinator.completion import Completion
from paceline.protocol.coordinator.departures import Departures
from paceline.protocol.coordinator.preemption import Preemption
from paceline.protocol.coordinator.regrouping import Regrouping
from paceline.protocol.coordinator.shutdown import Shutdown
from paceline.protocol.coordinator.startup import Startup
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.coordinator.training_phases import TrainingPhases
from paceline.protocol.membership import leases
from paceline.protocol.membership.leases import Member, name


class Coordinator:
    """A pure state machine: the actions that it returns to its driver depend only on the sequence of calls."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self.startup = Startup(run)
        self.shutdown = Shutdown(run)
        self.preemption = Preemption(run, self.shutdown)
        self.regrouping = Regrouping(run, self.preemption)
        self.completion = Completion(run.checkpoints, self.preemption, self.checkpoint_committed)
        self.departures = Departures(run, self.startup, self.shutdown)
        self.training_phases = TrainingPhases(run, self.startup)

    def assign_slot(self, wanted: int = -1, former: Collection[int] = ()) -> tuple[int, int]:
        """Return the rank and incarnation for an external worker, or raise NoPlace or RunOver.

        The worker gets one of its `former` ranks back if that is free, unless the run needs a lower rank more.
        """
        run = self.run
        if run.phase in ("saving", "ended") or run.interrupted or (run.training and run.training.updates.stopping):
            raise RunOver("the run is over and accepts no more workers", "start another one: paceline serve JOB.toml")
        if run.training_phase:
            raise RunOver("the run accepts workers only in its first training phase", "start each phase as its own run")
        may_return = {*self.departures.timed_out, *self.departures.absent}
        if wanted < 0 and run.phase == "running":
            awaited = run.missing.reasons.keys() - run.connected - may_return - {*range(run.admission.requested)}
            wanted = min(filter(run.admission.is_external, awaited & set(former) or awaited), default=wanted)
        needed = run.expected if run.phase == "gathering" else set(range(run.workers))
        return run.admission.assign_slot(run.membership, wanted, may_return, needed & set(former))

    def rejoin_status(self, rank: int, incarnation: int) -> m.RejoinStatus:
        """Return whether a worker whose link dropped can connect as this incarnation."""
        run = self.run
        if run.phase == "ended" or (run.phase == "saving" and rank != self.shutdown.saver):
            return "over"
        if incarnation > run.membership.incarnations.get(("worker", rank), -1):
            return "ok"
        return "full" if run.connected >= set(range(run.admission.launched, run.admission.slots)) else "taken"

    def connect(self, member: Member, incarnation: int, now_s: float, has_lease: bool = True) -> list[Action]:
        """Handle a process's `Hello`. A newer incarnation replaces an older one."""
        out: list[Action] = []
        if member[0] == "worker":
            self.departures.timed_out.pop(member[1], None)
        for action in leases.step(self.run.membership, leases.Arrive(member, incarnation, now_s, has_lease)):
            match action:
                case leases.Departed():
                    out += self.departures.on_replaced(action, incarnation, now_s)
                case leases.Refused(_, _, reason):
                    out.append(SendTo(member, m.Abort("WorkerLost", reason, "a newer process has replaced it")))
        if member[0] == "worker" and not leases.is_rejoin(incarnation):  # A new process has no replica.
            out += self.departures.give_up_on(member[1])
        return out + (self.startup.set_up_if_ready() if member[0] == "server" else [])

    def disconnect(self, member: Member, incarnation: int, reason: str, now_s: float) -> list[Action]:
        """Handle a closed link."""
        return self.departures.on_disconnect(member, incarnation, reason, now_s)

    def interrupt(self) -> list[Action]:
        """End the run gracefully at the user's request, after the steps in progress."""
        return self.regrouping.on_stop() + self.shutdown.interrupt()

    def tick(self, now_s: float) -> list[Action]:
        """Check leases and timeouts. The driver must call this several times per lease."""
        out = self.completion.advance(now_s) + self.shutdown.end_if_saved(now_s)
        if self.run.phase == "ended":
            return out
        out += self.departures.expire_leases(now_s) + self.departures.expire_absent(now_s)
        out += self.run.complete_gather()  # a worker may have left before training began
        if self.run.training is not None and self.run.phase == "running":
            out += self.run.training.forget_layers(now_s - self.run.lease_s)
        out += self.training_phases.advance()
        final_checkpoint = self.regrouping if self.regrouping.is_active else self.preemption
        return out + (
            self.startup.check_timeout(now_s)
            or self.departures.check_missing(now_s)
            or self.departures.check_timeout(now_s)
            or final_checkpoint.check_timeout(now_s)
        )

    def checkpoint_event(self, event: CheckpointEvent, now_s: float) -> list[Action]:
        """Handle news from the run folder, the machines' disks or a mirror, even after the run has ended."""
        return self.completion.handle(event, now_s) + self.shutdown.end_if_saved(now_s)

    def order_machines(self, holdings: Holdings) -> list[int] | None:
        """Return which machine takes each rank of the resumed checkpoint, or None if one of its stages is nowhere."""
        return self.completion.pending.order(self.run.resumed, holdings)

    def checkpoint_committed(self, number: int, problem: str) -> list[Action]:
        """Handle a checkpoint that `completion` counts as saved, or that has failed with a `problem`."""
        if self.run.phase == "ended" or self.run.training is None:
            return []
        out = self.regrouping.on_checkpoint_ended(number, problem)
        if self._has_ended:
            return out
        try:
            out += self.run.training.checkpoint_committed(number, problem)
            return out + self.preemption.release_workers(number, problem) + self.training_phases.advance()
        except PacelineError as error:
            return self.run.abort(type(error).__name__, error.what, error.fix)

    def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
        """Handle a message, unless its sender has departed. An invalid one raises FrameError and changes nothing."""
        run = self.run
        if run.phase == "ended" or not leases.is_current(run.membership, member, incarnation):
            return []
        if member[0] == "worker":
            message_validation.check(message, run.versions)
        leases.step(run.membership, leases.Seen(member, now_s))
        run.checkpoints.now_s = now_s
        out = self.regrouping.observe(message)
        return out if self._has_ended else out + self._route(member, incarnation, message, now_s)

    def _route(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
        run = self.run
        role, index = member
        try:
            match message:
                case m.Heartbeat():
                    return []
                case m.CheckpointSaved() if run.training is not None:
                    out = run.training.checkpoint_saved(member, message)
                    if message.problem:
                        out += self.preemption.release_workers(message.number, message.problem)
                    return out
                case m.Suspend(alone=True) if role == "worker":
                    run.sigterm_on[index] = run.name_machine(index, message.machine)
                    run.preempted_machines.add(max(0, message.machine))
                    return self.preemption.suspend_worker(index, incarnation)
                case m.Suspend():
                    return self.preemption.suspend_run()
                case m.RequestCheckpoint():
                    if role == "worker":
                        run.ctrl_c_on[index] = run.name_machine(index, message.machine)
                    return self.preemption.request(member)
                case m.CannotCheckpoint(reason):
                    return self.preemption.refuse(reason)
                case m.Failed(error, what, fix):
                    if not (what.startswith(name(member)) or (run.is_pooled and role == "worker")):
                        what = f"{name(member)}: {what}"
                    return self.departures.on_error(member, incarnation, m.Failed(error, what, fix), now_s)
                case m.Announce() | m.EndPhase() | m.Finished() if role == "worker" and (
                    message.spans or (isinstance(message, m.Announce) and message.sample)
                ):
                    out = self._compare(index, message)
                    return out if self._has_ended else out + self._from_worker(index, incarnation, message, now_s)
                case m.RandomStates() | m.UnweightedRows() if role == "worker":
                    return self._compare(index, message)
                case _ if role == "worker":
                    return self._from_worker(index, incarnation, message, now_s)
                case _:
                    return self._from_shard(index, message, now_s)
        except PacelineError as error:
            # A worker's failure to write the final checkpoint is that of the whole run.
            if role == "worker" and run.is_optional(index) and not isinstance(message, m.CheckpointSaved):
                return self.departures.refuse(index, error, now_s)
            return run.abort(type(error).__name__, error.what, error.fix)

    @property
    def _has_ended(self) -> bool:
        return self.run.phase == "ended"

    def _compare(self, rank: int, message: m.Compared) -> list[Action]:
        """Report differences during training. An error ends the whole run, because either worker may be at fault."""
        run = self.run
        if run.training is None or rank not in run.registered:
            return []
        try:
            found = run.training.compare(rank, message, run.registered[rank].spec)
            return [action for each in found for action in each.report(run.on_mismatch)]
        except PacelineError as error:
            return run.abort(type(error).__name__, error.what, error.fix)

    def _from_worker(self, rank: int, incarnation: int, message: m.Message, now_s: float) -> list[Action]:
        run = self.run
        match message:
            case m.Register():
                return self.departures.refuse_early_guests(rank, message, now_s) + self.startup.register(rank, message)
            case m.ProposeBackend():
                return self.startup.backend_choice.propose(rank, incarnation, message)
            case m.ArchiveWritten(problem) if rank == run.initial.writer:
                return run.initial.archive_written(problem) + self.startup.set_up_if_ready()
            case m.Interrupted():
                run.interrupted = True
                run.on_failure = "continue"
                run.expected &= run.connected
                run.checkpoints.may_save_alone = False  # The last worker saves the weights instead.
            case m.Finished(early):
                out = run.review_missing() + self.departures.on_finished(rank, incarnation, early, now_s)
                return out + self.training_phases.advance()
            case m.EndPhase():
                return self.training_phases.on_end(rank, message)
            case m.WeightsSaved() if rank == self.shutdown.saver:
                return self.shutdown.on_weights_saved(rank, incarnation, now_s)
            case m.Gather() if run.phase == "running" and rank not in run.registered:
                return [SendTo(("worker", rank), m.Gathered({}))]
            case m.Gather() if message.order and run.training is not None:
                run.training.updates.layers.add(rank, message, now_s)
                return run.complete_gather()
            case m.Gather():
                run.gathers[rank] = message
                return run.complete_gather()
            case _ if rank not in run.registered and rank not in run.standby:
                return []
            case m.WeightsDigest():
                self.startup.verify_weights(rank, message)
            case _ if run.training is not None:
                out = run.training.receive(rank, incarnation, message)
                in_step = run.training.updates.layers.requests or any(each.is_of_step for each in run.gathers.values())
                return out + run.complete_gather() if in_step else out
        return []

    def _from_shard(self, index: int, message: m.Message, now_s: float) -> list[Action]:
        phase = self.run.phase
        training = self.run.training
        match message:
            case m.ShardReady() if phase == "setting up":
                return self.startup.on_shard_ready(index)
            case m.ShardInitialised() if phase == "initialising":
                return self.startup.on_shard_initialised(index)
            case m.Staged(contributions) if training is not None and phase == "running":
                return training.staged(index, contributions)
            case m.GraceExpired() if training is not None and phase == "running":
                return training.grace_expired(message)
            case m.PartialNorm() if training is not None:
                return training.backend.partial_norm(index, message)
            case m.SnapshotTaken() if training is not None:
                return training.backend.snapshot_taken() + training.end_turn()
            case m.TablesSaved():
                return self.shutdown.on_tables_saved(index, now_s)
        return []
