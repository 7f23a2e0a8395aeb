"""The pool of a range of `machines`: start with those that are there, go on without lost ones, and take in others.

A group never changes while it trains. Each change is a restart of the run, across which a `Handover` tells the next
server 0 whom to expect.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from paceline.protocol.membership.machines import RETURN_S, Dissolve, MachinePool, PoolMember, in_device_order
from paceline.protocol.status import Status
from paceline.utils.phrases import plural

GATHER_S = 10.0
"""The first group forms once no further machine has arrived for this long."""

GRACE_LEASES = 3
"""The others continue without a machine that has been missing for so many times `lease_s`."""

WARY_LOSSES = 2
"""After so many quick losses in a row, a start uses only the machines that have survived, if they suffice."""


class Handover(Struct):
    """What one server 0 leaves for the next one of the same launcher. It names machines by `PoolMember.process`.

    Attributes:
        expected: The machines that the next group waits for. It is None until a group has formed.
        too_few: The last group that could not hold the model.
        lacking: What that group lacked.
        must_grow: Whether no group has formed since then.
        quick_losses: How many groups in a row have lost a machine soon after their start, or before any checkpoint.
        trained_s: For how long the earlier groups have trained.
        set_aside: The pending checkpoints that were set aside for a lost disk, and that no new one has superseded.
    """

    expected: tuple[str, ...] | None = None
    too_few: tuple[str, ...] = ()
    lacking: str = ""
    must_grow: bool = False
    quick_losses: int = 0
    trained_s: float = 0.0
    set_aside: tuple[int, ...] = ()


def count_of(machines: int) -> str:
    return plural(machines, "machine")


def names_of(machines: Sequence[PoolMember]) -> str:
    """Name members of a group by rank and host."""
    return " and ".join(f"machine {each.rank} ({each.hello.name})" for each in machines)


@dataclass(kw_only=True)
class ElasticPool[M: PoolMember](MachinePool[M]):
    """Forms the run's only worker from `fewest` to `size` machines.

    Attributes:
        grace_s: How long a group that could continue waits for a missing machine.
        start_s: How long a group that could form waits for further machines that it expects.
        first_size: The number of machines that the first group expects, because the launcher starts them.
        has_stages: Returns whether these machines, in this order, have the stage files of the resumed checkpoint.
        can_shrink: Whether a restart is better than waiting for a missing follower. The caller sets it.
        is_stopping: Whether the run is to end, so that no machines need to remain. The caller sets it.
        objection: Why the spare machines are not taken in. The caller sets it.
        dropped: The machines that the group has given up, while its leader saves a checkpoint.
    """

    fewest: int
    grace_s: float
    start_s: float
    first_size: int = 0
    handover: Handover = field(default_factory=Handover)
    has_stages: Callable[[list[M]], bool] = lambda _: True
    can_shrink: bool = True
    is_stopping: bool = False
    objection: str = ""
    dropped: list[M] = field(default_factory=list)
    _possible_since_s: float | None = None
    _awaited: str = ""
    """What a group that could form is waiting for."""

    def suffice(self, machines: Sequence[M]) -> bool:
        """Return whether these machines could train, as far as is known."""
        if self.needs_writer and not any(each.hello.is_writer for each in machines):
            return False
        return len(machines) >= self.fewest and not self._are_too_few(machines)

    def _are_too_few(self, machines: Sequence[M]) -> bool:
        too_few = self.handover.too_few
        if not too_few or len(machines) >= self.size:
            return False
        if self.handover.must_grow:
            return len(machines) <= len(too_few)
        return all(each.process in too_few for each in machines)

    def survivors(self, group: list[M], preempted: Collection[int] = ()) -> list[M]:
        """List the members that a restart can count on. Those that have announced their exit run their script again."""
        present = [each for each in group if each.is_connected or (each.has_left and not each.is_idle)]
        return [each for each in present if each.rank not in preempted]

    def successors(self, survivors: list[M]) -> list[M]:
        """List the machines of the next group: the survivors, and as many waiting ones as have a place."""
        if self.handover.quick_losses >= WARY_LOSSES and self.suffice(survivors):
            return survivors
        return [*survivors, *self.waiting][: self.size]

    def arrivals(self, group: list[M], now_s: float) -> list[M]:
        """List the waiting machines for which a group has room."""
        return self._ready(now_s)[: self.size - len(group)]

    # Events -----------------------------------------------------------------------------------------------------------

    def disconnect(self, machine: M, now_s: float, holds_model: bool = False) -> None:
        if not machine.group:  # The first group does not wait for a machine that has come and gone.
            self.first_size = max(0, self.first_size - 1)
        super().disconnect(machine, now_s, holds_model)

    def form(self, group: list[M]) -> None:
        super().form(group)
        self.handover.expected = tuple(each.process for each in group)
        self.handover.must_grow = False
        self._possible_since_s = None

    def drop(self, machines: list[M]) -> None:
        """Give up members of a group that goes on until its restart. If they return, they are new arrivals."""
        self.dropped += machines
        self.remove(machines)

    def stop_shrinking(self, now_s: float) -> None:
        """Wait for missing followers from now on. The leader gets the whole time to finish without dropped ones."""
        if self.can_shrink:
            for each in self.dropped:
                each.since_s = now_s
        self.can_shrink = False

    # Forming ----------------------------------------------------------------------------------------------------------

    def _ready(self, now_s: float) -> list[M]:
        waiting = in_device_order(self.waiting)
        return [each for each in waiting if self._has_all_devices(each) or now_s - each.since_s > RETURN_S]

    def _joined_group(self, now_s: float) -> list[M]:
        ready = self._ready(now_s)
        if self._is_full or not self.suffice(ready):
            self._possible_since_s = None
            self._awaited = ""
            return []
        if self._possible_since_s is None:
            self._possible_since_s = now_s
        known = [each for each in ready if each.process in (self.handover.expected or ())]
        if self._is_wary and self.suffice(known):
            ready = known
        group = self._arrange(ready)
        self._awaited = self._awaited_by(group, now_s)
        return [] if self._awaited and now_s - self._possible_since_s <= self.start_s else group

    @property
    def _is_wary(self) -> bool:
        return self.handover.quick_losses >= WARY_LOSSES

    def _awaited_by(self, group: list[M], now_s: float) -> str:
        """Return what a group should wait for before it forms, or "" if there is nothing."""
        expected = self.handover.expected
        has_stages = self.has_stages(group)
        if len(group) == self.size and has_stages and not self._is_wary:
            return ""
        limit = f"waiting up to {self.start_s:g} s for"
        if expected is not None:
            absent = set(expected) - {each.process for each in self.waiting}
            is_arriving = len(self._ready(now_s)) < len(self.waiting)
            return f"{limit} the others to return" if absent or is_arriving else ""
        if not has_stages:
            return f"{limit} those whose disks hold the newest checkpoint"
        if len(group) < self.first_size:
            return f"{limit} the others"
        if now_s - max(each.since_s for each in self.waiting) < GATHER_S:
            return f"training starts unless another joins within {GATHER_S:g} s"
        return ""

    # Losses -----------------------------------------------------------------------------------------------------------

    def _replace(self, group: list[M], now_s: float) -> Dissolve[M] | None:
        missing = [each for each in group if each.is_missing and each not in self.dropped]
        if not missing or not (self.can_shrink or group[0].is_missing):
            return None
        survivors = self.survivors(group)
        if not (self.is_stopping or self.suffice([*survivors, *self.waiting])):
            return None
        # After an outage of the server's own link, the machines reconnect one by one.
        since_s = max(min(each.since_s for each in missing), *(each.since_s for each in survivors or missing))
        has_newcomer = any(not each.is_spare and each.since_s >= since_s for each in self._free)
        if now_s - since_s <= self.grace_s and (self.dropped or not has_newcomer):
            return None
        return Dissolve(group, f"{names_of(missing)} {'were' if missing[1:] else 'was'} lost")

    def _give_up(self, group: list[M], now_s: float) -> Dissolve[M] | None:
        # A leader that has reached the final save instead of a checkpoint may still wait for the dropped machines.
        missing = [each for each in group if each.is_missing and not (self.can_shrink and each in self.dropped)]
        if any(now_s - each.since_s > self.reconnect_s for each in missing):
            return Dissolve(group, f"{names_of(missing)} did not return within {self.reconnect_s:g} s")
        return None

    # Status -----------------------------------------------------------------------------------------------------------

    def status(self) -> Status | None:
        if self.groups:
            return super().status()
        waiting = self.waiting
        joined = f"{count_of(len(waiting))} joined, and the run takes {self.fewest} to {self.size}"
        if self._awaited:
            return Status("starting", f"{joined}; {self._awaited}")
        if waiting and self._are_too_few(waiting):
            return Status("starting", f"{joined}; waiting for another, because {self.handover.lacking}")
        if self.needs_writer and len(waiting) >= self.fewest:
            return Status("starting", f"{joined}; waiting for the program on the serving machine")
        return Status("starting", joined)

    def status_of(self, machine: M, run: Status) -> Status:
        if not self.groups:
            return run
        if not machine.is_spare:
            return super().status_of(machine, run)
        name = f"device {machine.device_index}" if machine.hello.device else "this machine"
        if self.objection:
            return Status("spare", f"{name} is not taken in for now, because {self.objection}")
        return Status("spare", f"{name} is taken in after a checkpoint")

    def _holdup(self, group: list[M]) -> str:
        if self.dropped:
            return f"giving up {names_of(self.dropped)}"
        if self.can_shrink and self.suffice([*self.survivors(group), *self.waiting]):
            missing = [each for each in group if each.is_missing]
            return f"waiting up to {self.grace_s:g} s for {names_of(missing)}; then the others continue"
        return super()._holdup(group)
