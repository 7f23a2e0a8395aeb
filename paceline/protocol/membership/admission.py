"""Assign slots to external workers, which join a run instead of being launched with it."""

from collections.abc import Collection

from paceline.errors import NoPlace
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS, Membership
from paceline.utils.records import Record

LOADING_S = 86_400.0
"""How long a run waits for a worker that sends heartbeats, but has not called `prepare`, unless `wait_s` is longer."""


class Admission(Record):
    """The first `launched` of the `slots` are reserved. The run waits up to `wait_s` for missing workers.

    >>> Admission(0, 2, 60.0).assign_slot(Membership(10.0, {("worker", 0): 0.0}, {("worker", 0): 0}))
    (1, 0)
    """

    launched: int
    slots: int
    wait_s: float
    requested: int = 0
    """The first so many slots go only to workers that ask for them, as the local ones of `paceline run` do."""

    @property
    def loading_s(self) -> float:
        """How long the run waits for a connected worker to call `prepare`."""
        return max(self.wait_s, LOADING_S)

    def is_external(self, rank: int) -> bool:
        return rank >= self.launched

    def assign_slot(
        self, membership: Membership, wanted: int = -1, timed_out: Collection[int] = (), former: Collection[int] = ()
    ) -> tuple[int, int]:
        """Return a joining worker's rank and first incarnation, or raise NoPlace.

        A `wanted` rank replaces its holder. Otherwise the lowest free rank is used, with the joiner's `former` ranks
        first, and those of timed-out workers last.
        """
        free = range(self.launched, self.slots)
        if wanted >= 0:
            if wanted not in free:
                fix = f"valid ranks are {free.start} to {free.stop - 1}" if free else "the run has no slots for joiners"
                raise NoPlace(f"cannot join as rank {wanted}", fix)
            rank = wanted
        else:
            vacant = [rank for rank in free[self.requested :] if ("worker", rank) not in membership.seen_s]
            if not vacant:
                fix = f'allow more with a range, as in workers = "{max(1, self.launched)}:{self.slots + 1}"'
                raise NoPlace(f"the run is full: all {self.slots} worker slots are taken", fix)
            rank = min(vacant, key=lambda rank: (rank in timed_out, rank not in former, rank))
        return rank, (
            membership.incarnations.get(("worker", rank), -1) // INCARNATIONS_PER_PROCESS + 1
        ) * INCARNATIONS_PER_PROCESS


CLOSED = Admission(launched=0, slots=0, wait_s=0.0)
"""Admits no external workers."""
