"""The coordinator's side of gossip: a contribution is complete when it is announced.

Workers wait for their neighbours directly. The coordinator only tells idle workers which rounds to join.
"""

from collections import Counter
from dataclasses import dataclass, field

import msgspec

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, broadcast, send_each
from paceline.protocol.backends.allreduce import AllReduceBackend
from paceline.protocol.backends.base import Completed


@dataclass(slots=True)
class GossipBackend(AllReduceBackend):
    """Tracks the latest (generation, round) that any member has started, and the updates per optimizer group."""

    latest_round: tuple[int, int] = (-1, -1)
    updates: Counter[int] = field(default_factory=Counter)

    def allreduce_started(self, rank: int, started: m.AllReduceStarted) -> list[Action]:
        if started.generation != self.peers.generation or (started.generation, started.round) <= self.latest_round:
            return []
        self.latest_round = started.generation, started.round
        return broadcast(sorted(self.peers.idle & self.peers.members.keys()), m.ContributeZeros(started.round))

    def pause(self, rank: int) -> list[Action]:
        self.peers.mark_idle(rank)
        generation, newest = self.latest_round
        return [SendTo(("worker", rank), m.ContributeZeros(newest))] if generation == self.peers.generation else []

    def announce(self, key: Key, announce: m.Announce) -> list[Completed]:  # type: ignore[override]
        if key[0] in self.peers.synced:
            self.peers.absent.clear()
        version = self.updates[announce.optimizer_index]
        self.updates[announce.optimizer_index] += 1
        return [Completed(key, msgspec.structs.replace(announce, version=version))]

    def release(self, releases: dict[int, m.Release]) -> list[Action]:  # type: ignore[override]
        """Gossip workers do not wait for releases, so send only those that stop training."""
        return send_each({rank: release for rank, release in releases.items() if release.stop})

    @property
    def can_admit(self) -> bool:
        return True

    def finish(self) -> list[Action]:
        """Average all models to get the final weights."""
        if len(self.peers.members) < 2:
            return []
        return broadcast(self.peers.members, m.AverageModels(self._regroup({})))
