"""Track each checkpoint through its stages: due, captured, saving, committing.

While a checkpoint is due, each worker captures its state (RNGs, schedulers, kept objects) at every batch. Once all have
done so since the last update, those states match the weights, and shards and workers write their files. With an
asynchronous policy, an update does not invalidate a capture, so a worker's state may be a few steps old.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import msgspec

from paceline.model.spec import ModelSpec
from paceline.protocol import messages as m
from paceline.protocol.manifest import FORMAT, STAGE_PREFIX, STAGES_FORMAT, DataPosition, Manifest
from paceline.protocol.membership.leases import Member

MAX_RETRIES = 3
"""After this many immediate retries in a row, a failed checkpoint waits for the next interval."""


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
    spec: ModelSpec | None = None
    shards: int = 0
    number: int = 0
    now_s: float = 0.0
    is_due: bool = False
    needs_fsync: bool = True
    captured: dict[int, float] = field(default_factory=dict)
    saving: Manifest | None = None
    missing: set[Member] = field(default_factory=set)
    is_committing: bool = False
    """Whether the driver is writing the manifest."""
    last: int | None = None
    saved_updates: int = 0
    """The updates in the newest checkpoint. Contributions that were already announced can add more meanwhile."""
    archived: dict[str, str] = field(default_factory=dict)
    retries: int = 0
    training_stage: int = 0
    is_paused: bool = False
    """Whether a worker has ended the training stage, so that its state belongs to no step of it."""
    _last_periodic: tuple[int, float] | None = None

    def begin_stage(self, training_stage: int) -> None:
        """Count updates from 0 again. A checkpoint that is due is taken in the new stage."""
        self.training_stage, self.is_paused, self._last_periodic = training_stage, False, None
        self.captured.clear()

    def on_update(self, updates: int) -> bool:
        """Record update number `updates`, and return whether it made a checkpoint due."""
        if self.in_step:
            self.captured.clear()
        if self._last_periodic is None:
            self._last_periodic = updates - 1, self.now_s
        since, since_s = updates - self._last_periodic[0], self.now_s - self._last_periodic[1]
        is_time = 0 < self.every_updates <= since or 0 < self.every_s <= since_s
        if not (is_time or self.every_update) or self.is_due or self.saving is not None:
            return False
        if is_time:
            self._last_periodic = updates, self.now_s
        self.is_due, self.needs_fsync = True, is_time
        return True

    def suspend(self) -> bool:
        """Make a final checkpoint due now. Return False if that was already done."""
        if self.last is not None:
            return False
        self.last, self.is_due, self.needs_fsync = self.number, True, True
        return True

    def on_captured(self, worker: int, message: m.StateCaptured) -> None:
        if self.is_due and message.cut == self.number:
            self.captured[worker] = message.edits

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
        plan: m.SyncPlan | None = None,
    ) -> m.SaveCheckpoint:
        """Begin the manifest, and return the command for all shards and workers."""
        assert self.spec is not None
        self.saving = Manifest(
            self.number, versions, self.spec, data, order, plan=plan, format=FORMAT, archived=self.archived
        )
        self.saving = msgspec.structs.replace(self.saving, training_stage=self.training_stage)
        self.missing = {("server", index) for index in range(self.shards)}
        self.missing |= {("worker", rank) for rank in self.captured}
        self.is_due, self.number, self.saved_updates = False, self.number + 1, sum(versions)
        self.captured.clear()
        return m.SaveCheckpoint(self.saving.number, newest)

    def on_saved(self, member: Member, message: m.CheckpointSaved) -> bool:
        """Add a member's files, or abandon the checkpoint on a problem. Return False for an unexpected message."""
        if self.saving is None or message.cut != self.saving.number or member not in self.missing:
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
        number, self.saving = self.saving.number, None
        return number

    def retry(self, number: int) -> bool:
        """Make a replacement for a failed checkpoint due. Return False if one is under way, or too many have failed."""
        if self.is_due or self.number > number + 1 or self.retries >= MAX_RETRIES:
            return False
        self.is_due, self.retries = True, self.retries + 1
        if self.last == number:
            self.last = self.number
        return True

    def pop_complete(self) -> Manifest | None:
        """Return the manifest, exactly once, when all files have been written."""
        if self.saving is None or self.missing:
            return None
        manifest, self.saving, self.is_committing = self.saving, None, True
        return manifest

    @property
    def is_enabled(self) -> bool:
        return bool(self.every_updates or self.every_s or self.every_update)

    @property
    def blocks_updates(self) -> bool:
        """Whether the next update must wait for the checkpoint that is being written.

        With `every_update`, a server failure then loses at most one update. Updates after the final checkpoint would be
        discarded, and would compete with it for the time that a preempted machine has left.
        """
        is_final = self.last is not None and self.last < self.number
        return (self.every_update or is_final) and (self.saving is not None or self.is_committing)
