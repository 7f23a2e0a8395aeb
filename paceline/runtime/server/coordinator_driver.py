"""Feed network events to the coordinator's state machine on server 0, and execute its outputs."""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from paceline.artifacts.checkpoints import checkpoint_folder
from paceline.artifacts.checkpoints.checkpoint_folder import Checkpoint
from paceline.artifacts.events.event_log import EventLog
from paceline.comm.transport import Link
from paceline.errors import PacelineError, SaveError, by_name
from paceline.job import Job
from paceline.log import notice
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, CommitCheckpoint, DiscardCheckpoint, EndRun, LogEvent, SendTo, SetTimer
from paceline.protocol.coordinator.checkpoints import AutomaticInterval, CheckpointTracker
from paceline.protocol.coordinator.coordinator import Coordinator
from paceline.protocol.coordinator.state import RunState
from paceline.protocol.membership.admission import Admission
from paceline.protocol.membership.leases import Member
from paceline.protocol.membership.log_locations import LogLocations
from paceline.protocol.status import Status, run_status
from paceline.runtime.server.mirror_feed import MirrorFeed
from paceline.runtime.server.stage_copies import StageCopies

logger = logging.getLogger(__name__)

COMMIT_GRACE_S = 2.0
"""How long a run that has ended waits for a commit. The launcher kills a server that takes much longer to exit."""

LOCAL_VOTE_S = 15.0
"""During local steps, the workers of a library's loop agree on a checkpoint only every few seconds."""

WARNINGS = ("missing_data", "rank_zero_missing")
"""Events that, unlike notices, are shown without the progress display too."""


class CoordinatorDriver:
    """Runs the coordinator, batching each loop iteration's messages into one frame for each member.

    `on_command` handles messages for server 0 itself, `soon` defers a call on the event loop, `schedule` delivers a
    message after a delay, and `end` stops the run.
    """

    def __init__(
        self,
        job: Job,
        logs: LogLocations,
        log: EventLog,
        links: Mapping[Member, Link],
        on_command: Callable[[m.Message], object],
        soon: Callable[[Callable[[], object]], object],
        schedule: Callable[[float, m.Message], object],
        end: Callable[[PacelineError | None], object],
        admission: Admission,
        folder: Path,
        checkpoint: Checkpoint | None,
        copies: StageCopies,
        mirrors: MirrorFeed,
    ) -> None:
        self._copies, self._mirrors = copies, mirrors
        mirrors.on_copied = self._on_copied
        self._committed_s: dict[int, float] = {}
        copies.complete = lambda number: self._in_background(functools.partial(self._complete, number))
        self._folder = folder
        self._keep = job.keep
        self._disk_thread: threading.Thread | None = None
        self._log = log
        self._links = links
        self._on_command = on_command
        self._soon = soon
        self._schedule = schedule
        self._end = end
        self._outbox: dict[Link | None, list[m.Message]] = {}
        state = RunState(
            workers=job.workers,
            servers=job.shards,
            policy=job.when,
            assignment=job.dealing,
            lease_s=job.lease_s,
            start_s=job.start_s,
            on_loss=job.when_lost,
            piece_bytes=job.piece_bytes,
            on_mismatch=job.on_mismatch,
            complete=job.exchange.complete,
            autotune=job.assignment if job.autotune else None,
            logs=logs,
            admission=admission,
            checkpoints=CheckpointTracker(
                *job.saves,
                in_step=job.when.in_step,
                may_save_alone=job.sends_reports,
                automatic=AutomaticInterval() if job.saves_automatically else None,
                stop_s=job.stop_s,
                vote_s=LOCAL_VOTE_S if job.uses_local_steps or job.autotune else 0.0,
            ),
            resumed=None if checkpoint is None else checkpoint.manifest,
        )
        self._coordinator = Coordinator(state)

    @property
    def is_gathering(self) -> bool:
        """Whether the run is still waiting for its initial workers."""
        return self._coordinator.run.phase == "gathering"

    def status(self, machines: Status | None) -> Status:
        return run_status(self._coordinator.run, machines)

    def abort(self, error: str, what: str, fix: str) -> None:
        """End the run with the error of this name."""
        if self._coordinator.run.phase != "ended":
            self._execute(self._coordinator.run.abort(error, what, fix))

    def assign_slot(self, wanted: int, former: Collection[int]) -> tuple[int, int]:
        """Return the rank and incarnation for a joining worker. Raises NoPlace."""
        return self._coordinator.assign_slot(wanted, former)

    def rejoin_status(self, rank: int, incarnation: int) -> m.RejoinStatus:
        return self._coordinator.rejoin_status(rank, incarnation)

    def interrupt(self) -> None:
        self._execute(self._coordinator.interrupt())

    def arrive(self, member: Member, incarnation: int, now_s: float, has_lease: bool = True) -> None:
        self._execute(self._coordinator.connect(member, incarnation, now_s, has_lease))

    def receive(self, member: Member, incarnation: int, message: m.Message, now_s: float) -> None:
        self._execute(self._coordinator.receive(member, incarnation, message, now_s))

    def close(self, member: Member, incarnation: int, reason: str, now_s: float) -> None:
        self._execute(self._coordinator.disconnect(member, incarnation, reason, now_s))

    def tick(self, now_s: float) -> None:
        """Check leases. Any received bytes count as a heartbeat, since one message may take long on a slow link."""
        self.receive(("server", 0), 0, m.Heartbeat(), now_s)
        for member, link in self._links.items():
            self.receive(member, link.peer.incarnation, m.Heartbeat(), link.peer.seen_s())
        self._execute(self._coordinator.tick(now_s))

    def _execute(self, outs: list[Action]) -> None:
        for out in outs:
            match out:
                case LogEvent(kind, fields):
                    self._log.write(kind, **fields)
                    if kind == "join":  # The launcher reads this event to learn that training has started.
                        self._log.flush()
                    elif kind in WARNINGS:
                        logger.warning(fields["text"])
                    elif kind == "mismatch":
                        notice(fields["text"])
                case SendTo(("server", 0), message):
                    self._enqueue(None, message)
                case SendTo(member, message):
                    if (link := self._links.get(member)) is not None:
                        self._enqueue(link, message)
                case CommitCheckpoint():
                    self._in_background(functools.partial(self._commit, out))
                case DiscardCheckpoint(number, warning):
                    if warning:
                        logger.warning(warning)
                        self._log.write("cut_failed", cut=number, text=warning)
                    self._in_background(functools.partial(checkpoint_folder.remove, self._folder, number))
                case SetTimer(after_s, message):
                    self._schedule(after_s, message)
                case EndRun(error, what, fix):
                    self._end(by_name(error)(what, fix) if error else None)

    def finish_commits(self) -> None:
        if self._disk_thread is not None:
            self._disk_thread.join(COMMIT_GRACE_S)

    def _in_background(self, task: Callable[[], None]) -> None:
        """Run tasks in order, so that a commit never prunes an earlier checkpoint that is still being committed."""

        def run(previous: threading.Thread | None) -> None:
            if previous is not None:
                previous.join()
            task()

        self._disk_thread = threading.Thread(target=run, args=(self._disk_thread,), name="paceline-commit", daemon=True)
        self._disk_thread.start()

    def _commit(self, commit: CommitCheckpoint) -> None:
        """Commit a checkpoint. Runs in a background thread."""
        self._log.flush()
        problem, is_complete = "", True
        try:
            is_complete = checkpoint_folder.commit(self._folder, commit.manifest, self._keep, commit.needs_fsync)
        except SaveError as error:
            problem = error.what
        except OSError as error:
            problem = str(error)
        self._soon(functools.partial(self._on_committed, commit.manifest.number, problem, is_complete))

    def _on_committed(self, number: int, problem: str, is_complete: bool) -> None:
        """A pending checkpoint counts as saved, unless machines or mirrors are going to exit after it."""
        coordinator = self._coordinator
        is_last, is_awaited = number == coordinator.run.checkpoints.last, coordinator.preemption.awaits(number)
        is_final = is_last or (self._mirrors.has_mirrors and coordinator.preemption.is_requested(number))
        if coordinator.run.checkpoints.automatic is not None:
            self._committed_s[number] = time.monotonic()
        if not is_complete:
            self._copies.on_saved(number, is_urgent=is_final or (is_awaited and not self._copies.is_hurrying))
        if is_complete:
            self._report_when_mirrored(number, problem)
        elif not (is_final or is_awaited):
            self._report(number, problem)

    def _report_when_mirrored(self, number: int, problem: str) -> None:
        """Mirrors run inside workers, so they must have a checkpoint before the workers exit after it."""
        self._mirrors.announce()
        coordinator = self._coordinator
        preemption, is_last = coordinator.preemption, number == coordinator.run.checkpoints.last
        if not problem and (is_last or preemption.awaits(number) or preemption.is_requested(number)):
            self._mirrors.after_copying(number, functools.partial(self._soon, lambda: self._report(number, problem)))
        else:
            self._report(number, problem)

    def _report(self, number: int, problem: str) -> None:
        self.receive(("server", 0), 0, m.Heartbeat(), time.monotonic())  # The commit's time is part of its cost.
        self._execute(self._coordinator.checkpoint_committed(number, problem))

    def _on_copied(self, number: int) -> None:
        """Count the time for which a checkpoint has occupied a link after its commit."""
        if number in self._committed_s:
            self._coordinator.run.checkpoints.on_copied(time.monotonic() - self._committed_s[number])

    def _complete(self, number: int) -> None:
        """Commit a pending checkpoint whose stage files have been copied. Runs in a background thread."""
        problem = ""
        try:
            checkpoint_folder.complete(self._folder, number, self._keep)
        except (SaveError, OSError) as error:
            problem = error.what if isinstance(error, SaveError) else str(error)
            logger.warning("checkpoint %d was not copied from the machines: %s", number, problem)
            checkpoint_folder.remove(self._folder, number)

        def report() -> None:
            self._on_copied(number)
            if self._copies.on_completed(number):
                self._report_when_mirrored(number, problem)
            else:
                self._mirrors.announce()

        self._soon(report)

    def _enqueue(self, link: Link | None, message: m.Message) -> None:
        """Queue a message until the end of this loop iteration. A `link` of None means this server."""
        if not self._outbox:
            self._soon(self._send_all)
        self._outbox.setdefault(link, []).append(message)

    def _send_all(self) -> None:
        outbox, self._outbox = self._outbox, {}
        own = outbox.pop(None, [])
        for link, messages in outbox.items():
            if link is not None:
                link.send(messages)
        for message in own:
            self._on_command(message)
