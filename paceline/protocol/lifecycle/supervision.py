"""The launcher's decisions about its child processes: whom it tells, replaces or kills, and how the run has ended."""

import math
from dataclasses import dataclass, field
from enum import Enum

from paceline.errors import (
    CheckpointUnusable,
    Interrupted,
    MachinesChanged,
    PacelineError,
    ServerLost,
    StopRequested,
    Suspended,
    TooFewMachines,
    WayTooLarge,
    WrongWay,
)
from paceline.protocol.lifecycle.state_machine import Action, Event, Lifecycle, Role, Situation
from paceline.protocol.membership.leases import Member
from paceline.protocol.status import Status

GRACE_S = 5.0
"""The time that the remaining processes get to exit after a server or the last worker exits."""

IDLE_S = 20.0
"""After Ctrl-C, workers are killed once all have been idle for this long."""

MAX_REPLACEMENTS = 3
"""Limits the new processes for one worker."""

MAX_RESTARTS = 3
"""Limits the restarts from one checkpoint, because a deterministic failure would repeat forever."""

MAX_CHANGES = 100
"""Limits the restarts without progress that only change a range of `machines`. The hub ends such a series itself,
unless it cannot write to the run folder."""

CHANGES = MachinesChanged | TooFewMachines


class Order(bytes, Enum):
    """What a launcher tells a child."""

    INTERRUPT = b"\3"  # A worker raises KeyboardInterrupt in its script, and server 0 stops the joined workers.
    SUSPEND = b"\4"  # Save a checkpoint, and end the run.
    EXIT = b"\5"  # Exit at once.
    CHECKPOINT = b"\6"  # Save a checkpoint, continue, and report `CHECKPOINT_DONE`.


class Report(bytes, Enum):
    """What a child tells its launcher. One that exits without `FINISHED` or `RAISED` has crashed."""

    CONNECTED = b"c"  # The coordinator knows this worker, and would notice its loss.
    TRAINING = b"t"  # From the coordinator: at least one worker trains.
    NOT_TRAINING = b"n"
    PREEMPTED = b"p"  # It has received SIGTERM, and stays for the final checkpoint.
    CHECKPOINT_DONE = b"d"
    SCRIPT_ENDED = b"s"
    FINISHED = b"f"
    RAISED = b"r"
    RANK_LOST = b"l"  # A leader exits because one of its followers was lost.


@dataclass(frozen=True, slots=True)
class Tell:
    """Send `order` to these children."""

    members: tuple[Member, ...]
    order: Order


@dataclass(frozen=True, slots=True)
class Replace:
    """Start a new process for a worker, and call `on_started`."""

    rank: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class Kill:
    """Send SIGKILL to these children."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class EndAll:
    """Tell all children to exit, and kill those that remain after `grace_s`."""

    grace_s: float = 3.0


@dataclass(frozen=True, slots=True)
class CloseListeners:
    """Refuse further connections, because no server will start again."""


Command = Tell | Replace | Kill | EndAll | CloseListeners


@dataclass(frozen=True, slots=True)
class Settings:
    """The part of a job that supervision depends on."""

    saves: bool
    is_open: bool
    replaces_workers: bool
    restarts_servers: bool
    stop_s: float
    is_colocated: bool = False
    is_split: bool = False
    restarts_for_memory: bool = False


@dataclass(slots=True)
class _Child:
    incarnation: int
    reports: set[Report] = field(default_factory=set)


class Supervision:
    """Applies a launcher's `Lifecycle` to its children. A leader stands for all ranks of its worker.

    Call `on_started` for each child, and pass on events, reports, exits and ticks until none is left. Then start them
    again if `wants_restart` and `restart` agree, or else end with the `outcome`.

    Args:
        checkpoint: The number of the checkpoint that the run resumes, or -1.
    """

    def __init__(self, settings: Settings, checkpoint: int = -1) -> None:
        self.lifecycle = Lifecycle(Role.LAUNCHER, settings.saves)
        self.has_begun = False
        """Whether training has begun since the last restart."""
        self._settings = settings
        self._children: dict[Member, _Child] = {}
        self._coordinator: Member = ("worker" if settings.is_colocated else "server", 0)
        self._is_training = False
        self._program_error: PacelineError | None = None
        self._checkpoint = self._furthest = checkpoint
        self._restarts = self._changes = 0
        self._new_starts = 0
        """How often the run has given up its checkpoints. It saves new ones each time, which are no progress."""
        self._exit_by_s = self._stop_by_s = self._active_s = math.inf

    def on_started(self, member: Member, incarnation: int = 0) -> None:
        self._children[member] = _Child(incarnation)

    def on_event(self, event: Event, now_s: float) -> list[Command]:
        """Handle a signal or a request to stop."""
        seen = Situation(is_training=self.has_begun and self._coordinator in self._children)
        return [self._carry_out(action, now_s) for action in self.lifecycle.handle(event, seen, now_s)]

    def on_report(self, member: Member | None, report: Report, now_s: float) -> list[Command]:
        """Handle a report. All that have arrived must come before the next `on_exit`. A follower is no `member`."""
        if member in self._children:
            self._children[member].reports.add(report)
        match report:
            case Report.TRAINING | Report.NOT_TRAINING:
                self.has_begun = True
                self._is_training = report is Report.TRAINING
            case Report.PREEMPTED:
                return self.on_event(Event.PEER_SIGTERM, now_s)
            case Report.CHECKPOINT_DONE:
                return self.on_event(Event.CHECKPOINT_DONE, now_s)
        return []

    def on_exit(self, member: Member, code: int, has_crashed: bool, now_s: float) -> list[Command]:
        """Replace a crashed worker, or give the other children a deadline if the run cannot go on."""
        settings = self._settings
        child = self._children.pop(member)
        role, index = member
        commands = self.on_event(Event.CHECKPOINT_DONE, now_s) if member == self._coordinator else []
        if role == "server" and code == 0:
            commands.append(CloseListeners())
        if not math.isinf(self._exit_by_s):
            return commands
        if role == "server":
            self._exit_by_s = now_s + (0.0 if has_crashed and self.may_restart else GRACE_S)
        elif has_crashed and self._may_replace(child):
            commands.append(Replace(index, child.incarnation + 1))
        elif self._is_unnoticed(child, code, has_crashed):
            self._exit_by_s = now_s
        elif settings.is_colocated or not (self.workers or settings.is_open):
            self._exit_by_s = now_s + GRACE_S
        return commands

    def on_program_failed(self, error: PacelineError, now_s: float) -> list[Command]:
        """Stop without a new checkpoint, which would need that local program. Its error becomes the outcome."""
        if not self.is_running:
            return []
        self._program_error = error
        self._exit_by_s = min(self._exit_by_s, now_s + GRACE_S)
        return [self._carry_out(each, now_s) for each in self.lifecycle.handle(Event.STOP_CALL, Situation(), now_s)]

    def tick(self, now_s: float, active_s: float = -math.inf) -> list[Command]:
        """Check the deadlines. While the state is "stopping", `active_s` is when a worker last used the CPU."""
        if now_s >= self._exit_by_s:
            return [EndAll(grace_s=0.5)]
        if now_s > self._stop_by_s:
            self._stop_by_s = now_s + self._settings.stop_s
            if self._is_training:
                return [EndAll()]
        self._active_s = max(self._active_s, active_s)
        if self.workers and now_s - self._active_s > IDLE_S:  # The others may only be waiting for those that hang.
            self._active_s = now_s
            hung = tuple(each for each in self.workers if Report.SCRIPT_ENDED not in self._children[each].reports)
            return [Kill(hung or self.workers)]
        return self.on_event(Event.TICK, now_s)

    @property
    def workers(self) -> tuple[Member, ...]:
        """The launched workers that are running."""
        return tuple(member for member in self._children if member[0] == "worker")

    @property
    def status(self) -> Status | None:
        """What the launcher is doing about a signal, if anything."""
        if self.lifecycle.state in ("stopping", "ended"):
            return Status("stopping", "the scripts end, and the weights are saved")
        if self.lifecycle.state == "saving":
            return Status("saving", "a checkpoint, and then the weights")
        if self.lifecycle.is_suspending and self.has_begun:
            return Status("saving", "a checkpoint, after which the run ends")
        return None

    @property
    def may_restart(self) -> bool:
        """Whether a server's failure would restart the run from its last checkpoint."""
        return self._settings.restarts_servers and self.is_running

    @property
    def is_running(self) -> bool:
        """Whether nothing has asked the run to end."""
        return self.lifecycle.state == "running" and not self.lifecycle.is_suspending

    def wants_restart(self, error: PacelineError | None) -> bool:
        """Return whether the children, which have all ended with `error`, should start again."""
        if isinstance(error, CHANGES):
            return self.may_restart
        if isinstance(error, WrongWay):
            return self.is_running
        if isinstance(error, WayTooLarge):
            return self._settings.restarts_for_memory and self.is_running
        return self.may_restart and isinstance(error, ServerLost)

    def restart(self, checkpoint: int, error: PacelineError | None = None) -> bool:
        """Prepare for new children that resume this checkpoint after `error`. Return False if it was too often."""
        if checkpoint != self._checkpoint:
            self._restarts = 0
        if checkpoint > self._furthest:  # One that is set aside and brought back in turn is no progress.
            self._furthest = checkpoint
            self._changes = 0
        if isinstance(error, CHANGES):
            self._changes += 1
        elif not isinstance(error, WrongWay):  # Each of those adds a precaution, of which there are only a few.
            self._restarts += 1
        if isinstance(error, CheckpointUnusable):
            self._new_starts += 1
        if max(self._restarts, self._new_starts) > MAX_RESTARTS or self._changes > MAX_CHANGES:
            return False
        self._children.clear()
        self._checkpoint = checkpoint
        self._exit_by_s = math.inf
        self.has_begun = self._is_training = False
        return True

    def outcome(self, error: PacelineError | None, has_checkpoint: bool) -> PacelineError | KeyboardInterrupt | None:
        """Return what the launcher raises, given the `error` that its children have ended with."""
        match self.lifecycle.cause:
            case Event.CTRL_C:
                return KeyboardInterrupt()
            case Event.STOP_COMMAND:
                return StopRequested("the run was stopped by `paceline stop`")
            case Event.STOP_CALL:
                return self._program_error or Interrupted("the run was stopped on the serving machine")
            case Event.SIGTERM:
                return Interrupted("the run was ended by SIGTERM")
        if error is not None and self.lifecycle.is_suspending and not self.has_begun:
            error = Interrupted("the run was ended by SIGTERM before training began")
        if isinstance(error, CHANGES) and self.lifecycle.is_suspending:
            error = Interrupted("the run was ended by SIGTERM while its machines changed")
        if isinstance(error, Interrupted) and has_checkpoint:
            return Suspended(f"{error.what}, and keeps its earlier checkpoint")
        return error

    def _carry_out(self, action: Action, now_s: float) -> Command:
        match action:
            case Action.REQUEST_CHECKPOINT:
                return Tell((self._coordinator,), Order.CHECKPOINT)
            case Action.SUSPEND_RUN:
                return Tell(tuple(self._children), Order.SUSPEND)
            case Action.STOP_RUN:
                self._active_s = now_s
                if self.lifecycle.cause is Event.SIGTERM:  # Nobody is there to send a second signal.
                    self._stop_by_s = now_s + self._settings.stop_s
                servers = (each for each in self._children if each == ("server", 0) and self._settings.is_open)
                return Tell((*self.workers, *servers), Order.INTERRUPT)
        assert action is Action.END_AT_ONCE
        return EndAll()

    def _may_replace(self, child: _Child) -> bool:
        is_wanted = self._settings.replaces_workers and self.lifecycle.state in ("running", "saving")
        return is_wanted and child.incarnation < MAX_REPLACEMENTS

    def _is_unnoticed(self, child: _Child, code: int, has_crashed: bool) -> bool:
        """Return whether the coordinator would wait in vain for a worker that has exited."""
        if Report.CONNECTED not in child.reports:
            return has_crashed or (self._settings.is_split and code != 0)
        return has_crashed and self._settings.replaces_workers and not self.has_begun
