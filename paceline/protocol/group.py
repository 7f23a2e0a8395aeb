"""The rules of workers that sum among themselves: who sums with whom, and when a sum counts. Pure.

A sum counts when all members have announced it, so an update is made by all of them or by none. Members without data of
their own fill in with zeros, so that all make the same updates. When a member is lost, the sum under way is void, and
the others make it again among themselves, as the next generation.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.errors import OptimizerError, WorkerLost
from paceline.policies.core import Key
from paceline.protocol import messages as m


@dataclass(slots=True)
class Peers:
    """`holding`: the members that have the model's values; `resting`: those without a gradient to give; `part`: what
    the sum under way is of (None: there is none), `first` who began it, `filling` under which step others were told to
    fill in, `said` what was announced."""

    generation: int = -1
    members: dict[int, m.Member] = field(default_factory=dict)
    holding: set[int] = field(default_factory=set)
    resting: set[int] = field(default_factory=set)
    part: int | None = None
    first: int = -1
    filling: dict[int, int] = field(default_factory=dict)
    said: dict[int, tuple[Key, m.Announce]] = field(default_factory=dict)
    fills: int = 0

    @property
    def is_still(self) -> bool:
        """Whether no sum is under way, and nobody is about to begin one."""
        return self.part is None and self.members.keys() <= self.resting

    @property
    def lacks_values(self) -> bool:
        """Whether a member has other values than the rest."""
        return not self.members.keys() <= self.holding

    def regroup(self, newcomers: Mapping[int, m.Member]) -> m.Group:
        """Who sums from now on: the members, and `newcomers`. Raises WorkerLost where none of them has the model."""
        if self.generation < 0:
            self.holding = {min(newcomers)}
        both = {**self.members, **newcomers}
        self.members = {rank: both[rank] for rank in sorted(both)}
        self.generation += 1
        self._end()
        holders = self.holding & self.members.keys()
        if not holders:
            what = "the last worker that held the model was lost, and no server keeps a copy"
            fix = (
                'resume the run or start it again; via = "servers" survives this with a torch.optim optimizer, with '
                "local steps, or with optimizer.rebuild_on_servers = True"
            )
            raise WorkerLost(what, fix)
        new = tuple(rank for rank in self.members if rank not in holders)
        return m.Group(self.generation, tuple(self.members.values()), min(holders), new)

    def lose(self, rank: int) -> bool:
        """A member is here no longer; whether the others must regroup."""
        self.holding.discard(rank)
        self.resting.discard(rank)
        was_member = self.members.pop(rank, None) is not None
        if not self.members:
            self._end()  # nobody makes the sum that was under way
        return was_member and bool(self.members)

    def rest(self, rank: int) -> dict[int, m.Fill]:
        """A member has no gradient to give; who must fill in, and how."""
        if rank in self.members:
            self.resting.add(rank)
        return self._fill()

    def begin(self, rank: int, part: int, generation: int) -> dict[int, m.Fill]:
        """A member's gradient is on its way; who must fill in, and how. Raises OptimizerError where the members step
        different optimizers."""
        if generation != self.generation or rank not in self.members:
            return {}
        self.holding.add(rank)
        if self.part is None:
            self.part, self.first = part, rank
        if part != self.part:
            raise mixed({self.first: self.part, rank: part})
        return self._fill()

    def announce(self, key: Key, announce: m.Announce) -> list[tuple[Key, m.Announce]]:
        """A member has the sum. With the last one: what all have announced, by rank."""
        rank, _, part, step = key
        if announce.generation != self.generation or rank not in self.members:
            return []
        if step < 0 and self.filling.get(rank) != step:
            return []  # it comes a second time
        self.begin(rank, part, announce.generation)
        self.said[rank] = key, announce
        if len(self.said) < len(self.members):
            return []
        said = [self.said[rank] for rank in self.members]
        self._end()
        return said

    def _fill(self) -> dict[int, m.Fill]:
        """Once a sum is under way all take part, those without a gradient too."""
        if self.part is None:
            return {}
        fills = {}
        for rank in self.members:
            if rank in self.resting and rank not in self.filling and rank not in self.said:
                self.fills += 1
                self.filling[rank] = -1 - self.fills
                fills[rank] = m.Fill(self.filling[rank], self.part)
        return fills

    def _end(self) -> None:
        self.part, self.first = None, -1
        self.filling.clear()
        self.said.clear()


def mixed(stepped: Mapping[int, int]) -> OptimizerError:
    """Workers wait for each other in different parts: `stepped` tells who stepped which optimizer."""
    who = ", ".join(f"worker {rank} stepped optimizer {part}" for rank, part in sorted(stepped.items()))
    return OptimizerError(
        f"{who}: they would wait for each other for ever",
        "step the optimizers in the same order on every worker",
    )
