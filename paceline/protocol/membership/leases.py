"""Failure detection with leases. An *incarnation* numbers the successive connections that hold the same rank."""

from dataclasses import dataclass, field
from typing import Literal

from paceline.utils.records import Record

INCARNATIONS_PER_PROCESS = 1 << 20
"""A process uses one incarnation each time it rejoins. Its replacement starts at the next multiple of this number."""

Member = tuple[Literal["worker", "server"], int]
"""A role and its index, as ("worker", 3)."""


def name(member: Member) -> str:
    """
    >>> name(("worker", 3))
    'worker 3'
    """
    return f"{member[0]} {member[1]}"


def is_rejoin(incarnation: int) -> bool:
    """Return whether an incarnation is a later connection of a process, and not the first of a new one."""
    return incarnation % INCARNATIONS_PER_PROCESS > 0


# Events ---------------------------------------------------------------------------------------------------------------


class Arrive(Record):
    """A process has connected. A restarted process has a higher incarnation.

    A worker of joined machines has no lease. The machines' own links tell when it is lost, and it then departs.
    """

    member: Member
    incarnation: int
    now_s: float
    has_lease: bool = True


class Seen(Record):
    """A message from a member renews its lease."""

    member: Member
    now_s: float


class Depart(Record):
    """A member has finished, or its link has closed."""

    member: Member
    incarnation: int
    reason: str


class Tick(Record):
    """Check the leases. `lone`, the only worker that is training, may stay silent for `patience_s`."""

    now_s: float
    lone: Member | None = None
    patience_s: float = 0.0


Event = Arrive | Seen | Depart | Tick

# Actions --------------------------------------------------------------------------------------------------------------


class Admitted(Record):
    member: Member
    incarnation: int


class Refused(Record):
    member: Member
    incarnation: int
    reason: str


class Departed(Record):
    member: Member
    incarnation: int
    reason: str


Action = Admitted | Refused | Departed


@dataclass(slots=True)
class Membership:
    """When each live member was last heard from, and the highest incarnation ever admitted for each."""

    lease_s: float
    seen_s: dict[Member, float] = field(default_factory=dict)
    incarnations: dict[Member, int] = field(default_factory=dict)
    ticked_s: float | None = None
    without_lease: set[Member] = field(default_factory=set)


def step(state: Membership, event: Event) -> list[Action]:
    """Apply one event and return the resulting actions.

    All leases restart at the first tick, and when ticks are more than half a lease apart: this process was then
    suspended or busy, and has not yet read the members' heartbeats.
    """
    match event:
        case Arrive(member, incarnation, now_s, has_lease):
            known = state.incarnations.get(member, -1)
            if incarnation <= known:
                return [Refused(member, incarnation, f"{name(member)} is already known as incarnation {known}")]
            actions: list[Action] = []
            if member in state.seen_s:
                actions.append(Departed(member, known, f"replaced by incarnation {incarnation}"))
            state.incarnations[member] = incarnation
            state.seen_s[member] = now_s
            state.without_lease = state.without_lease - {member} if has_lease else state.without_lease | {member}
            return [*actions, Admitted(member, incarnation)]
        case Seen(member, now_s):
            if member in state.seen_s:
                state.seen_s[member] = max(now_s, state.seen_s[member])
        case Depart(member, incarnation, reason):
            if member in state.seen_s and state.incarnations[member] == incarnation:
                del state.seen_s[member]
                return [Departed(member, incarnation, reason)]
        case Tick(now_s, lone, patience_s):
            before = state.ticked_s
            state.ticked_s = now_s
            if before is None or now_s - before > state.lease_s / 2:
                state.seen_s = dict.fromkeys(state.seen_s, now_s)
            limit_s = {lone: max(state.lease_s, patience_s)}
            silent = [m for m, seen_s in state.seen_s.items() if now_s - seen_s > limit_s.get(m, state.lease_s)]
            return [_expire(state, member, now_s) for member in sorted(silent) if member not in state.without_lease]
    return []


def _expire(state: Membership, member: Member, now_s: float) -> Departed:
    silent_s = now_s - state.seen_s.pop(member)
    reason = f"silent for {silent_s:.1f} s (lease {state.lease_s:g} s)"
    return Departed(member, state.incarnations[member], reason)


def is_current(state: Membership, member: Member, incarnation: int) -> bool:
    """Return whether this incarnation is the live one."""
    return member in state.seen_s and state.incarnations[member] == incarnation
