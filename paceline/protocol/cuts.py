"""Cuts of the whole run: when one is due, and what of it is on disk. Pure.

When a cut is due, each worker takes its own state (random numbers, schedules, what the script keeps) whenever it has
drawn a batch. Once all have, and no update was made of any since, what they took is as old as the values: then the
shards save these, and the workers what they took. Workers that do not keep step are not waited for like that: the own
state of each is then as it was at one of its last steps.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import msgspec
from msgspec import Struct

from paceline.members.ledger import Position
from paceline.members.roster import Member
from paceline.protocol import messages as m
from paceline.state.spec import ModelSpec

FORMAT = 2
"""The version of the checkpoint format. Version 2 added the frozen-weight archive."""


class Manifest(Struct, frozen=True):
    """What a whole cut is: its `number`, the `versions` of the model's parts, the place in the data, with the `order`
    of the open epoch, and the files."""

    number: int
    versions: tuple[int, ...]
    spec: ModelSpec
    data: Position
    order: m.Order | None
    parts: tuple[m.Part, ...] = ()
    plan: m.SyncPlan | None = None
    """Set if `preset = "auto"` has switched to local steps."""
    format: int = 1
    archived: dict[str, str] = msgspec.field(default_factory=dict)
    """The digests of the tensors in the frozen-weight archive, by name."""


@dataclass(slots=True)
class Cuts:
    """Of a run with this model (`spec`) on so many `shards`. A cut is due after so many updates or seconds (0: never);
    with `each`, after every update, though where no other is due it need not be on disk. `in_step`: workers compute
    from the newest version alone. `number` is that of the next cut; `taken` are the workers that have their own state
    for it, with a digest of what each has changed in its copy of the model; `saving` is the cut that is being written,
    and `missing` who has not written its part. `last`: the run ends with this cut."""

    every_updates: int = 0
    every_s: float = 0.0
    each: bool = False
    in_step: bool = True
    spec: ModelSpec | None = None
    shards: int = 0
    number: int = 0
    now_s: float = 0.0
    is_due: bool = False
    is_synced: bool = True
    """Whether the cut that is due, or being written, is to be on disk."""
    taken: dict[int, float] = field(default_factory=dict)
    saving: Manifest | None = None
    missing: set[Member] = field(default_factory=set)
    is_sealing: bool = False
    """Whether all of a cut is written, and its manifest is not yet."""
    last: int | None = None
    archived: dict[str, str] = field(default_factory=dict)
    _before: tuple[int, float] | None = None

    def updated(self, updates: int) -> bool:
        """An update was made, the last of so many; whether a cut is due from now on."""
        if self.in_step:
            self.taken.clear()
        if self._before is None:
            self._before = updates - 1, self.now_s
        since, since_s = updates - self._before[0], self.now_s - self._before[1]
        is_time = 0 < self.every_updates <= since or 0 < self.every_s <= since_s
        if not (is_time or self.each) or self.is_due or self.saving is not None:
            return False
        if is_time:
            self._before = updates, self.now_s
        self.is_due, self.is_synced = True, is_time
        return True

    def suspend(self) -> bool:
        """The next cut shall be the last, and come at once; whether that is news."""
        if self.last is not None:
            return False
        self.last, self.is_due, self.is_synced = self.number, True, True
        return True

    def take(self, worker: int, taken: m.Taken) -> None:
        """A worker has its own state for a cut."""
        if self.is_due and taken.cut == self.number:
            self.taken[worker] = taken.edits

    def is_ready(self, workers: Collection[int]) -> bool:
        """Whether all these workers have, and hold the same; a last cut needs none, where shards hold the values."""
        if not workers and self.last is not None and self.shards:
            return self.is_due and self.saving is None
        edits = {self.taken.get(worker) for worker in workers} if self.is_due and self.saving is None else set()
        return len(edits) == 1 and None not in edits

    def save(
        self,
        versions: tuple[int, ...],
        data: Position,
        order: m.Order | None,
        newest: int,
        plan: m.SyncPlan | None = None,
    ) -> m.SaveCut:
        """All that take part write their parts now: what they are told."""
        assert self.spec is not None
        self.saving = Manifest(
            self.number, versions, self.spec, data, order, plan=plan, format=FORMAT, archived=self.archived
        )
        self.missing = {("server", index) for index in range(self.shards)}
        self.missing |= {("worker", rank) for rank in self.taken}
        self.is_due, self.number = False, self.number + 1
        self.taken.clear()
        return m.SaveCut(self.saving.number, newest)

    def saved(self, member: Member, message: m.CutSaved) -> bool:
        """A member has written its part, or cannot, and then there will be no such cut; whether this is news."""
        if self.saving is None or message.cut != self.saving.number or member not in self.missing:
            return False
        self.missing.discard(member)
        parts = (*self.saving.parts, *message.parts)
        self.saving = None if message.problem else msgspec.structs.replace(self.saving, parts=parts)
        return True

    def joined(self) -> None:
        """Others take part than before: what they share out among them is to be shared out anew."""
        if self.in_step:
            self.taken.clear()

    def left(self, worker: int) -> None:
        """A worker is gone: what it was to write will not come."""
        self.joined()
        self.taken.pop(worker, None)
        self.missing.discard(("worker", worker))

    def whole(self) -> Manifest | None:
        """The cut whose parts are all on disk, once."""
        if self.saving is None or self.missing:
            return None
        whole, self.saving, self.is_sealing = self.saving, None, True
        return whole

    @property
    def holds_back(self) -> bool:
        """Whether the next update must wait, so that no more than that one can be lost."""
        return self.each and (self.saving is not None or self.is_sealing)
