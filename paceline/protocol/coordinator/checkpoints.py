"""Track each checkpoint through its states: due, captured, saving, committing.

While a checkpoint is due, each worker captures its state (RNGs, schedulers, kept objects) at every batch. Once all have
done so since the last update, those states match the weights, and shards and workers write their files. With an
asynchronous policy, an update does not invalidate a capture, so a worker's state may be a few steps old.
"""

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

import msgspec

from paceline.model.spec import FROZEN, ModelSpec
from paceline.protocol import messages as m
from paceline.protocol.manifest import FORMAT, STAGE_PREFIX, STAGES_FORMAT, DataPosition, Manifest
from paceline.protocol.membership.leases import Member

MAX_RETRIES = 3
"""After this many immediate retries in a row, a failed checkpoint waits for the next interval."""

RECENT_S = 10.0

MAX_COST = 0.0175
"""The share of the time that automatic checkpoints may take."""

ASSUMED_PARAMETERS_PER_S = 8e6
"""The speed of saving until it has been measured: 100 MB/s of float32 weights with two Adam moments each."""

MAX_FIRST_INTERVAL_S = 1800.0

OVERDUE_STEPS = 20
OVERDUE_STEPS_AT_END = 5
"""A checkpoint is overdue if a worker makes so many steps without reaching it. It normally takes one or two."""

OVERDUE_S = 1800.0
"""It is also overdue after this time, whether a worker or the disk holds it up."""

OVERDUE = (
    "a checkpoint has been due for {updates} updates and is not saved, so a resume would lose them. It needs every "
    "worker to draw a new batch from the prepared loader, which itertools.cycle() prevents"
)
UNWRITTEN = "a checkpoint has been due for {minutes:.0f} min and is not saved. Look for a hung worker or a stalled disk"


@dataclass(slots=True)
class AutomaticInterval:
    """Spaces checkpoints by their cost. That is the slowest worker's time to capture, and all the time from then until
    the commit. `copy_s` is added, the time that stage files or mirrors then need on the link. Training overlaps most of
    this, so it is an upper bound."""

    cost_s: float | None = None
    copy_s: float = 0.0
    _capture_s: dict[int, float] = field(default_factory=dict)
    _began_s: float = 0.0

    def seconds(self, spec: ModelSpec | None) -> float:
        """Return the shortest interval that keeps the cost within `MAX_COST`."""
        if self.cost_s is not None:
            return (self.cost_s + self.copy_s) / MAX_COST
        trained = sum(tensor.numel for tensor in (spec.tensors if spec else ()) if tensor.group != FROZEN)
        return min(MAX_FIRST_INTERVAL_S, trained / ASSUMED_PARAMETERS_PER_S / MAX_COST)

    def on_captured(self, worker: int, seconds: float) -> None:
        self._capture_s[worker] = self._capture_s.get(worker, 0.0) + seconds

    def on_saving(self, now_s: float) -> None:
        self._began_s = now_s - max(self._capture_s.values(), default=0.0)
        self._capture_s.clear()

    def on_committed(self, now_s: float) -> None:
        self.cost_s = max(0.0, now_s - self._began_s)


@dataclass(slots=True)
class CheckpointTracker:
    """A checkpoint is due after `every_updates` updates or `every_s` seconds (0: never). `every_update` adds one after
    each update, without fsync. `in_step` is the policy's property of that name.

    `number` identifies the next checkpoint, and `last` the one after which the run exits. `captured` maps each ready
    worker to the digest of its model edits. `missing` holds the processes that still owe files for `saving`.
    """

    every_updates: int = 0
    every_s: float = 0.0
    every_update: bool = False
    in_step: bool = True
    may_save_alone: bool = False
    """Whether the shards write the final checkpoint if no worker is left. It then lacks the workers' schedulers and
    counters, unless they have sent progress reports."""
    automatic: AutomaticInterval | None = None
    """Set with `save_every = "auto"`. `every_s` is then the shortest interval."""
    stop_s: float = 60.0
    """The job's setting of that name."""
    is_refused: bool = False
    """Whether a worker has turned automatic checkpoints off, because it cannot save its state."""
    spec: ModelSpec | None = None
    shards: int = 0
    number: int = 0
    now_s: float = 0.0
    is_due: bool = False
    needs_fsync: bool = True
    captured: dict[int, float] = field(default_factory=dict)
    saving: Manifest | None = None
    missing: set[Member] = field(default_factory=set)
    committing: int | None = None
    """The newest checkpoint whose files are written, until it counts as saved. Earlier ones may still end meanwhile."""
    last: int | None = None
    saved_updates: int = 0
    """The updates in the newest checkpoint. Contributions that were already announced can add more meanwhile."""
    archived: dict[str, str] = field(default_factory=dict)
    retries: int = 0
    training_phase: int = 0
    is_paused: bool = False
    """Whether a worker has ended the training phase, so that its state belongs to no step of it."""
    longest_pause_s: float = 0.0
    """The longest time between two updates."""
    vote_s: float = 0.0
    """How long workers that make local steps may need to agree on a checkpoint."""
    _owed: tuple[int, float] | None = None
    """The number of updates and the time at which the oldest unsaved checkpoint became due."""
    _steps_while_due: Counter[tuple[int, int]] = field(default_factory=Counter)
    """By worker and optimizer."""
    _is_reported: bool = False
    _updated_s: float | None = None
    _committed_s: float = -math.inf
    _last_periodic: tuple[int, float] | None = None
    _interval_s: float = 0.0

    def begin_phase(self, training_phase: int) -> None:
        """Count updates from 0 again. A checkpoint that is due is taken in the new phase."""
        self.training_phase = training_phase
        self.is_paused = False
        self._last_periodic = None
        self._forget_owed()
        self.captured.clear()

    def on_update(self, updates: int) -> bool:
        """Record update number `updates`, and return whether it made a checkpoint due."""
        if self.in_step:
            self.captured.clear()
        if self._updated_s is not None:
            self.longest_pause_s = max(self.longest_pause_s, self.now_s - self._updated_s)
        self._updated_s = self.now_s
        if self._last_periodic is None:
            self._last_periodic = updates - 1, self.now_s
            self._choose_interval()
        since = updates - self._last_periodic[0]
        since_s = self.now_s - self._last_periodic[1]
        is_time = 0 < self.every_updates <= since or 0 < self._interval_s <= since_s
        if not (is_time or self.every_update) or self.is_due or self.saving is not None or self.is_refused:
            return False
        if self.last is not None:  # Contributions that were already announced can follow the final checkpoint.
            return False
        if self.automatic is not None and self.is_committing and not self.every_update:  # Its cost is not known yet.
            return False
        if is_time:
            self._last_periodic = updates, self.now_s
        self.is_due = True
        self.needs_fsync = is_time
        self._owed = self._owed or (updates, self.now_s)
        return True

    def count_steps(self, workers: Collection[int], optimizer_index: int) -> None:
        """Record the contributors of an update, before `on_update`."""
        if self.is_due:
            self._steps_while_due.update(
                (w, optimizer_index) for w in workers if self.in_step or w not in self.captured
            )

    def overdue_warning(self, updates: int, is_end: bool = False) -> str:
        """Return a warning, once, if training has gone well past a checkpoint that was due. Otherwise return ""."""
        if self._owed is None or self._is_reported or self.is_refused:
            return ""
        steps = max(self._steps_while_due.values(), default=0)
        late_s = self.now_s - self._owed[1]
        is_passed = steps >= max(OVERDUE_STEPS, self.every_updates) and late_s >= self._interval_s
        is_passed |= is_end and steps >= OVERDUE_STEPS_AT_END and self.automatic is None
        if is_passed and late_s >= self.vote_s:
            self._is_reported = True
            return OVERDUE.format(updates=updates - self._owed[0])
        self._is_reported = late_s >= max(OVERDUE_S, self._interval_s) + 2 * self.longest_pause_s
        return UNWRITTEN.format(minutes=late_s / 60) if self._is_reported else ""

    def on_ended(self, number: int) -> None:
        """Record that a checkpoint was committed, or that its failure is reported."""
        if number == self.committing:
            self.committing = None
        if not self.is_due and self.saving is None:
            self._forget_owed()

    def _forget_owed(self) -> None:
        self._owed = None
        self._steps_while_due.clear()

    def _choose_interval(self) -> None:
        self._interval_s = max(self.every_s, self.automatic.seconds(self.spec) if self.automatic else 0.0)

    def on_committed(self) -> None:
        """Record a successful commit."""
        self.retries = 0
        self._committed_s = self.now_s
        if self._owed is not None:  # The next one may be due already.
            self._owed = self.saved_updates, self.now_s
        if self.automatic is not None:
            self.automatic.on_committed(self.now_s)
            self._choose_interval()

    def on_copied(self, seconds: float) -> None:
        """Record how long a committed checkpoint took to reach another machine."""
        if self.automatic is not None:
            self.automatic.copy_s = seconds
            self._choose_interval()

    def refuse(self) -> None:
        """Take no more checkpoints. One that is already being written is completed."""
        self.is_refused = True
        self.is_due = False
        self.captured.clear()
        if self.last == self.number:
            self.last = None

    def suspend(self) -> bool:
        """Make a final checkpoint due now. Return False if that was already done."""
        if self.last is not None:
            return False
        self.last = self.number
        self.is_due = True
        self.needs_fsync = True
        return True

    def suspend_afresh(self) -> None:
        """Make a final checkpoint due that no earlier capture, not even one in flight, can become."""
        if self.is_due:
            self.number += 1
        self.captured.clear()
        self.last = None
        self.suspend()

    def on_captured(self, worker: int, message: m.StateCaptured) -> None:
        if self.is_due and message.number == self.number:
            self.captured[worker] = message.edits
            if self.automatic is not None:
                self.automatic.on_captured(worker, message.seconds)

    def is_ready(self, workers: Collection[int]) -> bool:
        """Return whether all `workers` have captured, with equal edits."""
        if self.is_paused:
            return False
        if not workers and self.last is not None and self.shards and self.may_save_alone:
            return self.is_due and self.saving is None
        edits = {self.captured.get(worker) for worker in workers} if self.is_due and self.saving is None else set()
        return len(edits) == 1 and None not in edits

    def start_saving(
        self,
        versions: tuple[int, ...],
        data: DataPosition,
        order: m.EpochOrder | None,
        newest: int,
    ) -> m.SaveCheckpoint:
        """Begin the manifest, and return the command for all shards and workers."""
        assert self.spec is not None
        self.saving = Manifest(self.number, versions, self.spec, data, order, format=FORMAT, archived=self.archived)
        self.saving = msgspec.structs.replace(self.saving, training_stage=self.training_phase)
        self.missing = {("server", index) for index in range(self.shards)}
        self.missing |= {("worker", rank) for rank in self.captured}
        self.is_due = False
        self.number += 1
        self.saved_updates = sum(versions)
        self._steps_while_due.clear()
        self.captured.clear()
        if self.automatic is not None:
            self.automatic.on_saving(self.now_s)
        return m.SaveCheckpoint(self.saving.number, newest)

    def on_saved(self, member: Member, message: m.CheckpointSaved) -> bool:
        """Add a member's files, or abandon the checkpoint on a problem. Return False for an unexpected message."""
        if self.saving is None or message.number != self.saving.number or member not in self.missing:
            return False
        self.missing.discard(member)
        parts = (*self.saving.parts, *message.parts)
        version = STAGES_FORMAT if any(part.file.startswith(STAGE_PREFIX) for part in parts) else FORMAT
        self.saving = None if message.problem else msgspec.structs.replace(self.saving, parts=parts, format=version)
        return True

    def on_batches_skipped(self, worker: int) -> None:
        """Invalidate a capture from before these batches, which a resumed run would not get again."""
        if self.in_step:
            self.captured.pop(worker, None)

    def on_join(self) -> None:
        """Invalidate the captures, because each worker's slice of the checkpoint depends on the set of workers."""
        if self.in_step:
            self.captured.clear()

    def on_leave(self, worker: int) -> int | None:
        """Forget a departed worker. If it still owed files, abandon that checkpoint and return its number."""
        self.on_join()
        self.captured.pop(worker, None)
        if self.saving is None or ("worker", worker) not in self.missing:
            return None
        number = self.saving.number
        self.saving = None
        return number

    def retry(self, number: int) -> bool:
        """Make a replacement for a failed checkpoint due. Return False if one is under way, or too many have failed."""
        if self.is_due or self.number > number + 1 or self.retries >= MAX_RETRIES or self.is_refused:
            return False
        self.is_due = True
        self.retries += 1
        if self.last == number:
            self.last = self.number
        return True

    def pop_complete(self) -> Manifest | None:
        """Return the manifest, exactly once, when all files have been written."""
        if self.saving is None or self.missing:
            return None
        manifest = self.saving
        self.committing = self.saving.number
        self.saving = None
        return manifest

    @property
    def cost_s(self) -> float:
        """How long a checkpoint takes. Only automatic ones are timed, and others are estimated from the model."""
        return (self.automatic or AutomaticInterval()).seconds(self.spec) * MAX_COST

    @property
    def is_committing(self) -> bool:
        return self.committing is not None

    @property
    def is_finishing(self) -> bool:
        """Whether a checkpoint is under way that needs only the servers. A final one would suspend the run instead."""
        awaits_servers = self.saving is not None and all(role == "server" for role, _ in self.missing)
        return self.last is None and (awaits_servers or self.is_committing)

    @property
    def is_recent(self) -> bool:
        """Whether training ended soon after the last commit. Its few later updates are then worth less than the exact
        resume that a checkpoint without the workers' state would give up."""
        return self._updated_s is None or self._updated_s - self._committed_s < RECENT_S + 2 * self.longest_pause_s

    @property
    def is_wanted(self) -> bool:
        """Whether the job asks for checkpoints. Its launcher then restarts it, if need be from the beginning."""
        return bool(self.every_updates or self.every_s or self.every_update)

    @property
    def is_enabled(self) -> bool:
        return self.is_wanted and not self.is_refused

    @property
    def blocks_updates(self) -> bool:
        """Whether the next update must wait for the checkpoint that is being written.

        With `every_update`, a server failure then loses at most one update. Updates after the final checkpoint would be
        discarded, and would compete with it for the time that a preempted machine has left.
        """
        is_final = self.last is not None and self.last < self.number
        return (self.every_update or is_final) and (self.saving is not None or self.is_committing)
