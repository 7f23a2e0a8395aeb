"""Decide which machines form a worker, which are spare, and when a missing one is replaced or given up.

A machine whose link drops keeps its place, and its worker only pauses. Replacing it costs the updates since the last
checkpoint. A machine that joins during the pause does that at once, because its user has asked for it. One that was
already waiting first gives the missing machine time to return.
"""

import math
from dataclasses import dataclass, field
from typing import Self

from paceline.protocol.messages.machines import MachineHello, Roster
from paceline.protocol.status import Status
from paceline.utils.phrases import plural

SPARE_AFTER_S = 120.0
"""How long a spare machine waits for a missing one, which may only be asleep."""

RETURN_S = 30.0
"""How long a spare machine leaves a free place to the machines that are restarting, whose disks hold a checkpoint."""

LEADER_SPEED = 1.5
"""Only the leader can train without the others, so a machine that is this many times as fast leads from afar."""


@dataclass(eq=False)
class PoolMember:
    """A process that has greeted server 0. `is_connected` has had its value `since_s`."""

    hello: MachineHello
    since_s: float
    is_connected: bool = True
    group: list[Self] = field(default_factory=list)
    """The machines of its worker, by rank. It is empty while this machine waits for a place."""
    has_left: bool = False
    """Whether it has announced its exit."""
    is_idle: bool = False
    """Whether its worker trains without it, or without the machine that it replaces. Only a restart needs it."""
    is_spare: bool = False
    is_silent: bool = False
    """Whether server 0 has closed its link, because no heartbeat came."""
    roster: Roster | None = None

    @property
    def rank(self: Self) -> int:
        return self.group.index(self)

    @property
    def is_joined(self) -> bool:
        """Whether a user has started it. A launcher groups and replaces its own machines."""
        return self.hello.rank < 0

    @property
    def join(self) -> str:
        """An id that the devices of one `paceline join` share."""
        return self.hello.device.join if self.hello.device else self.hello.machine

    @property
    def process(self) -> str:
        """An id that lasts across restarts of the run. A machine that has crashed returns with another."""
        return f"{self.hello.host}/{self.hello.pid or self.hello.machine}"

    @property
    def device_index(self) -> int:
        return self.hello.device.index if self.hello.device else 0

    @property
    def siblings(self) -> dict[int, int]:
        """See `Roster.siblings`."""
        return {each.rank: each.device_index for each in self.group if each.join == self.join and each is not self}

    @property
    def has_stage(self) -> bool:
        """Whether the newest checkpoint on its disk has a file for it, after one for each earlier device."""
        numbers = [number for number, *_ in self.hello.stages]
        return self.device_index < numbers.count(max(numbers, default=0))

    @property
    def is_missing(self) -> bool:
        return not (self.is_connected or self.has_left or self.is_idle)

    @property
    def is_awaited(self) -> bool:
        """Whether it may return. A launched machine whose link has closed is dead, and its launcher ends the worker."""
        return self.is_missing and (self.is_joined or self.is_silent)


def in_device_order[M: PoolMember](machines: list[M]) -> list[M]:
    """Sort the devices of each join within the places that they have. They share a disk, and so their stage files."""
    ordered = sorted(machines, key=lambda each: each.device_index)
    by_join = {each.join: [other for other in ordered if other.join == each.join] for each in machines}
    return [by_join[each.join].pop(0) for each in machines]


def _by_host[M: PoolMember](machines: list[M]) -> list[M]:
    """Make neighbours of the machines of each host, and of each join. The first machine's come first."""
    hosts = [each.hello.host for each in machines]
    joins = [each.join for each in machines]
    return sorted(machines, key=lambda each: (hosts.index(each.hello.host), joins.index(each.join), each.device_index))


@dataclass(frozen=True)
class Form[M: PoolMember]:
    """Make these machines a worker, in this order unless their stage files need another, and call `form`."""

    machines: list[M]


@dataclass(frozen=True)
class Dissolve[M: PoolMember]:
    """End this group's worker, and call `remove` unless the whole run ends. The `successors` take the free places."""

    group: list[M]
    why: str
    successors: list[M] = field(default_factory=list)


@dataclass(frozen=True)
class StandIn[M: PoolMember]:
    """Tell a machine that it has the place of an idle one."""

    machine: M


@dataclass
class MachinePool[M: PoolMember]:
    """A run's machines. After each change and on a timer, carry out `decide` until it returns None.

    Attributes:
        size: The number of machines in a worker.
        host: Server 0's host.
        survives_loss: Whether the run can continue after a worker has been dissolved.
        is_synchronous: Whether every update waits for all workers.
        needs_writer: Whether no worker forms before the one with the machine that writes a program's files.
        members: The machines by their ids, in the order of their arrival.
    """

    size: int
    max_workers: int
    reconnect_s: float
    host: str
    survives_loss: bool = True
    is_synchronous: bool = True
    needs_writer: bool = False
    members: dict[str, M] = field(default_factory=dict)

    @property
    def groups(self) -> list[list[M]]:
        return [each.group for each in self.members.values() if each.group[:1] == [each]]

    @property
    def waiting(self) -> list[M]:
        """The joined machines without a place. Spare ones come last."""
        found = [each for each in self.members.values() if each.is_joined and not (each.group or each.has_left)]
        return sorted(found, key=lambda each: each.is_spare)

    # Events -----------------------------------------------------------------------------------------------------------

    def add(self, machine: M) -> None:
        machine.is_spare = machine.hello.is_spare
        self.members[machine.hello.machine] = machine

    def reconnect(self, machine: M, now_s: float) -> None:
        machine.is_connected = True
        machine.is_silent = False
        machine.since_s = now_s

    def disconnect(self, machine: M, now_s: float, holds_model: bool = False) -> None:
        """Keep the machine's place, unless it has none or its whole worker has left.

        A worker that alone `holds_model` keeps its places even then, because no other could continue without a restart.
        """
        machine.is_connected = False
        machine.since_s = now_s
        if not holds_model and all(each.has_left or each.is_idle for each in machine.group):
            self.remove(machine.group or [machine])

    def form(self, group: list[M]) -> None:
        for machine in group:
            machine.group = group
            machine.is_idle = False
            machine.is_spare = False

    def remove(self, machines: list[M]) -> None:
        for machine in machines:
            self.members.pop(machine.hello.machine, None)

    # Decisions --------------------------------------------------------------------------------------------------------

    def decide(self, now_s: float) -> Form[M] | Dissolve[M] | StandIn[M] | None:
        """Return the next change, if one is due."""
        if machines := self._launched_group() or self._joined_group(now_s):
            return Form(machines)
        for group in self.groups:
            if dissolve := self._replace(group, now_s) or self._give_up(group, now_s):
                for each in dissolve.successors:
                    each.is_spare = False
                return dissolve
        free = self._free
        idle_places = sum(each.is_idle and not each.is_connected for group in self.groups for each in group)
        if free and not free[0].is_spare and len(self.waiting) - len(free) < idle_places:
            free[0].is_idle = True
            return StandIn(free[0])
        for each in free:
            each.is_spare |= self._is_full
        return None

    @property
    def _free(self) -> list[M]:
        return [each for each in self.waiting if not each.is_idle]

    @property
    def _is_full(self) -> bool:
        return len(self.groups) >= self.max_workers

    @property
    def _patience_s(self) -> float:
        return SPARE_AFTER_S if self.survives_loss else math.inf

    def _launched_group(self) -> list[M]:
        launched = [each for each in self.members.values() if not (each.is_joined or each.group)]
        for first in launched:
            if len(found := [each for each in launched if each.hello.group == first.hello.group]) == self.size:
                return sorted(found, key=lambda each: each.hello.rank)
        return []

    def _joined_group(self, now_s: float) -> list[M]:
        ready = [
            each
            for each in in_device_order(self.waiting)
            if (not each.is_spare and self._has_all_devices(each)) or now_s - each.since_s > RETURN_S
        ]
        if self._is_full or len(ready) < self.size:
            return []
        leaders = [*ready, *(group[0] for group in self.groups)]
        if self.needs_writer and not any(each.hello.is_writer for each in leaders):
            return []
        return self._arrange(ready)

    def _arrange(self, ready: list[M]) -> list[M]:
        """Fill a group. A writer leads. Otherwise the machine on the server's host does, or a much faster one."""
        writers = [each for each in ready if each.hello.is_writer]
        # If devices are left over, each join gets a place for its stage files, and then for its first devices.
        placed = sorted(ready, key=lambda each: (each.is_spare, not each.has_stage, each.device_index))
        placed = sorted(placed, key=lambda each: each not in writers)[: self.size]
        machines = sorted((each for each in ready if each in placed), key=lambda each: each.hello.host != self.host)
        fastest = max(machines, key=lambda each: each.hello.flops)
        if fastest.hello.flops > LEADER_SPEED * machines[0].hello.flops:
            machines.sort(key=lambda each: each is not fastest)
        return _by_host(sorted(machines, key=lambda each: each not in writers))

    def _has_all_devices(self, machine: M) -> bool:
        """Return whether its whole join has arrived. Otherwise chance would decide which devices get a place."""
        arrived = {each.device_index for each in self.members.values() if each.join == machine.join}
        return machine.hello.device is None or len(arrived) == machine.hello.device.count

    def _replace(self, group: list[M], now_s: float) -> Dissolve[M] | None:
        gone = [each for each in group if each.is_joined and not (each.is_connected or each.is_idle)]
        if not gone:
            return None
        first = min(gone, key=lambda each: each.since_s)
        if newcomers := [each for each in self._free if not each.is_spare and each.since_s >= first.since_s]:
            return Dissolve(group, f"machine {first.rank} was lost, and a new process has joined", newcomers)
        missing = [each for each in gone if each.is_missing]  # The others may simply have finished.
        spares = self._free[: len(missing)]
        # After an outage of the server's own link, a spare machine may be the first to reconnect.
        if 0 < len(missing) == len(spares) and all(
            now_s - each.since_s > self._patience_s for each in missing + spares
        ):
            return Dissolve(group, f"machine {missing[0].rank} was lost, and a spare one takes its place", spares)
        return None

    def _give_up(self, group: list[M], now_s: float) -> Dissolve[M] | None:
        missing = [each for each in group if each.is_missing]
        for each in missing:
            if now_s - each.since_s > self.reconnect_s:
                why = f"machine {each.rank} did not return within {self.reconnect_s:g} s"
                return Dissolve(group, why, self._free[: len(missing)])
        return None

    # Status -----------------------------------------------------------------------------------------------------------

    def status(self) -> Status | None:
        """Return what the run's machines wait for, or None if all have a place and are present."""
        groups = self.groups
        free = self._free
        if blocked := [group for group in groups if any(each.is_awaited for each in group)]:
            # A worker whose leader is gone loses its lease, so the other workers do not wait for it.
            holds_others = self.is_synchronous and any(group[0].is_connected for group in blocked)
            return Status("paused" if holds_others or blocked == groups else "training", self._holdup(blocked[0]))
        if self._is_full:
            return Status("training", plural(len(free), "spare machine")) if free else None
        if free or not self.members:
            count = min(self.size, sum(not each.is_spare for each in self.waiting))
            return Status("starting", f"{count} of {self.size} machines have joined" + " another worker" * bool(groups))
        return None

    def status_of(self, machine: M, run: Status) -> Status:
        """Return what one machine's user should see while the run has this status."""
        device = f"device {machine.device_index}" if machine.hello.device else ""
        name = device or "this machine"
        if machine.is_spare and not self._is_full:
            return Status("spare", f"{name} takes a place that is still free after {RETURN_S:g} s")
        if machine.is_spare:
            use = "takes over if one is lost" if self.survives_loss else "cannot take over without checkpoints"
            full = f"the run has all its {self.max_workers * self.size} machines"
            return Status("spare", f"{full}, and {device or 'this one'} {use}")
        if machine.is_idle and run.state == "training":
            return Status("training", f"without {name}")
        if not (machine.group or machine.is_idle) and self.groups:
            return Status("starting", f"waiting for {self.size} machines to form a worker")
        if machine.group and any(each.is_missing for each in machine.group) and run.state == "training":
            return Status("paused", self._holdup(machine.group))
        return run

    def _holdup(self, group: list[M]) -> str:
        missing = [each for each in group if each.is_missing]
        names = " and ".join(f"machine {each.rank} ({each.hello.name})" for each in missing)
        if self.survives_loss and len(self._free) >= len(missing):
            return f"waiting up to {min(SPARE_AFTER_S, self.reconnect_s):g} s for {names}; then a spare one takes over"
        other = ", or for another machine to join" if self.survives_loss and group[0].is_joined else ""
        return f"waiting up to {self.reconnect_s:g} s for {names}{other}"
