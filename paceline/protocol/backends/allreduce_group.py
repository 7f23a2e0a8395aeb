"""The coordinator's record of an all-reduce group: its members, and when a sum is committed.

A sum is committed once all members have announced it, so all of them apply the update or none does. Members without a
batch contribute zeros. If a member fails, the others repeat the sum as the next generation.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.errors import OptimizerError
from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.backends.base import model_lost_error


@dataclass(slots=True)
class GroupState:
    """The members and the sum in progress. `synced` members hold the current weights, and `idle` ones have no batch.

    Member `first` began a sum for `optimizer_index`, which is None between sums. `filling` maps idle members to the
    negative step numbers under which they contribute zeros. `absent` maps workers that were synced when their link
    dropped to the time until which they may return. Their replicas are current until the others change the model.

    A transport is `is_proven` once these members have committed a sum over it. Otherwise a break counts in `fallbacks`.
    """

    generation: int = -1
    members: dict[int, m.GroupMember] = field(default_factory=dict)
    synced: set[int] = field(default_factory=set)
    idle: set[int] = field(default_factory=set)
    optimizer_index: int | None = None
    first: int = -1
    filling: dict[int, int] = field(default_factory=dict)
    announced: dict[int, tuple[Key, m.Announce]] = field(default_factory=dict)
    fills: int = 0
    absent: dict[int, float] = field(default_factory=dict)
    is_proven: bool = False
    fallbacks: int = 0

    @property
    def awaits_holder(self) -> bool:
        """Whether only absent workers hold the model."""
        return bool(self.absent) and not self.synced

    @property
    def is_idle(self) -> bool:
        """Whether no sum is in progress and no member has a batch."""
        return self.optimizer_index is None and self.members.keys() <= self.idle

    @property
    def has_unsynced(self) -> bool:
        """Whether a member still needs the current weights."""
        return not self.members.keys() <= self.synced

    def regroup(self, newcomers: Mapping[int, m.GroupMember]) -> m.Group:
        """Start the next generation, adding `newcomers`. Raises WorkerLost if no member holds the model."""
        if self.generation < 0:
            self.synced = {min(newcomers)}
        self.synced |= {rank for rank in newcomers if self.absent.pop(rank, None) is not None}
        self.is_proven &= not newcomers
        both = {**self.members, **newcomers}
        self.members = {rank: both[rank] for rank in sorted(both)}
        self.dissolve()
        holders = self.synced & self.members.keys()
        if not holders:
            raise model_lost_error()
        new = tuple(rank for rank in self.members if rank not in holders)
        return m.Group(self.generation, tuple(self.members.values()), min(holders), new, self.fallbacks)

    def record_break(self) -> None:
        """Record that the group broke although no member has failed. A proven transport gets one more try."""
        self.fallbacks += not self.is_proven
        self.is_proven = False

    def dissolve(self) -> None:
        """End the current generation, so that its messages are ignored."""
        self.generation += 1
        self._end()

    def remove(self, rank: int) -> bool:
        """Remove a member, and return whether the others must regroup."""
        self.synced.discard(rank)
        self.idle.discard(rank)
        was_member = self.members.pop(rank, None) is not None
        if not self.members:
            self._end()  # no member is left to finish the sum
        return was_member and bool(self.members)

    def mark_idle(self, rank: int) -> dict[int, m.ContributeZeros]:
        """Record that a member has no batch. Return the requests to contribute zeros, by rank."""
        if rank in self.members:
            self.idle.add(rank)
        return self._fill()

    def begin(self, rank: int, optimizer_index: int, generation: int) -> dict[int, m.ContributeZeros]:
        """Record the start of a sum, and return the requests for zeros. Raises OptimizerError if optimizers differ."""
        if generation != self.generation or rank not in self.members:
            return {}
        self.synced.add(rank)
        if self.optimizer_index is None:
            self.optimizer_index = optimizer_index
            self.first = rank
        if optimizer_index != self.optimizer_index:
            raise optimizer_order_error({self.first: self.optimizer_index, rank: optimizer_index})
        return self._fill()

    def announce(self, key: Key, announce: m.Announce) -> list[tuple[Key, m.Announce]]:
        """Record that a member has the sum. Once all have it, return their announcements in rank order."""
        rank, _, optimizer_index, step = key
        if announce.generation != self.generation or rank not in self.members:
            return []
        if step < 0 and self.filling.get(rank) != step:
            return []  # a duplicate
        self.begin(rank, optimizer_index, announce.generation)
        self.announced[rank] = key, announce
        if len(self.announced) < len(self.members):
            return []
        announced = [self.announced[rank] for rank in self.members]
        self._end()
        self.absent.clear()
        self.is_proven = True
        return announced

    def _fill(self) -> dict[int, m.ContributeZeros]:
        """Ask idle members to join the sum in progress."""
        if self.optimizer_index is None:
            return {}
        fills = {}
        for rank in self.members:
            if rank in self.idle and rank not in self.filling and rank not in self.announced:
                self.fills += 1
                self.filling[rank] = -1 - self.fills
                fills[rank] = m.ContributeZeros(self.filling[rank], self.optimizer_index)
        return fills

    def _end(self) -> None:
        self.optimizer_index = None
        self.first = -1
        self.filling.clear()
        self.announced.clear()


def optimizer_order_error(stepped: Mapping[int, int]) -> OptimizerError:
    """Describe a deadlock. `stepped` maps each worker to the optimizer that it stepped."""
    who = ", ".join(f"worker {rank} stepped optimizer {index}" for rank, index in sorted(stepped.items()))
    return OptimizerError(
        f"{who}: they would wait for each other forever",
        "step the optimizers in the same order on every worker",
    )
