"""The coordinator's side of the shared-memory backend, in which workers on one host update a single model.

Each worker steps the shared weights itself, so its gradient (its *contribution*) is already applied when it announces
it. The parameter servers of `servers.py` only provide that memory and save it.

For a checkpoint, the workers are *halted* while the servers copy the memory. The calls come in this order: `halt`,
`halted` for each worker, and `snapshot_taken`.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, broadcast, send_each
from paceline.protocol.backends.base import Completed, RoundEvent
from paceline.protocol.backends.servers import ServerBackend
from paceline.protocol.rounds import Updated


@dataclass(slots=True)
class SharedMemoryBackend(ServerBackend):
    """Counts the workers' steps and halts them for checkpoints. `CoordinatorBackend` describes the methods."""

    updates: Counter[int] = field(default_factory=Counter)
    """The number of steps that all workers together have taken with each optimizer."""
    halts: dict[int, bool] = field(default_factory=dict)
    """The workers that were told to halt, and whether each has acknowledged it."""

    def restore(self, versions: tuple[int, ...]) -> None:
        self.updates = Counter(dict(enumerate(versions)))

    def announce(self, key: Key, announce: m.Announce) -> list[RoundEvent]:
        """Give the contribution the current version, because workers of this backend do not track versions."""
        version = self.updates[announce.optimizer_index]
        self.updates[announce.optimizer_index] += 1
        return [Completed(key, msgspec.structs.replace(announce, version=version))]

    def update(
        self, optimizer_index: int, updated: Updated, releases: Mapping[int, m.Release], together: int
    ) -> list[Action]:
        return self.release(releases)

    def release(self, releases: Mapping[int, m.Release]) -> list[Action]:
        """Send only the releases that stop training. A worker of this backend does not wait to be released."""
        return send_each({rank: release for rank, release in releases.items() if release.stop})

    @property
    def can_admit(self) -> bool:
        return not self.halts  # A new worker would write to the model while the shards copy it.

    def retire(self, rank: int, incarnation: int, but: tuple[Key, ...]) -> list[Action]:
        self.halts.pop(rank, None)
        return ServerBackend.retire(self, rank, incarnation, but)  # A bare `super()` fails in a dataclass with slots.

    def checkpoint_writers(self, workers: Iterable[int]) -> set[int]:
        return set(self.halts) if self.halts else set(workers)

    def halt(self, workers: Iterable[int]) -> list[Action]:
        if self.halts:
            return []
        self.halts = dict.fromkeys(workers, False)
        return broadcast(self.halts, m.Halt())

    @property
    def all_halted(self) -> bool:
        return all(self.halts.values())

    def halted(self, rank: int) -> None:
        if rank in self.halts:
            self.halts[rank] = True

    def snapshot_taken(self) -> list[Action]:
        halted = self.halts
        self.halts = {}
        return broadcast(halted, m.Halt(over=True))
