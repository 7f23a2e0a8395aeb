"""The coordinator's side of the parameter-server and shared-memory backends."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from paceline.policies.core import Key
from paceline.protocol import messages as m
from paceline.protocol.actions import Action, SendTo, broadcast, send_each
from paceline.protocol.backends.base import Completed, CoordinatorBackend, RoundEvent
from paceline.protocol.clipping import clip_factor
from paceline.protocol.rounds import Updated


@dataclass(frozen=True, slots=True)
class ClippedUpdate:
    """An update, with its releases, that has to wait for the gradient norm."""

    update: m.Update
    max_norm: float
    releases: dict[int, m.Release]


@dataclass(slots=True)
class CommandQueue:
    """Commands that are held back. While a norm is being computed, `norms` holds the squared norms by shard."""

    servers: int
    waiting: deque[m.Message | ClippedUpdate] = field(default_factory=deque)
    norms: dict[int, float] | None = None

    def add(self, command: m.Message | ClippedUpdate) -> list[m.Message]:
        """Append a command, and return the commands that can be sent now."""
        self.waiting.append(command)
        return self._drain()

    def partial_norm(self, shard: int, message: m.PartialNorm) -> tuple[list[m.Message], dict[int, m.Release]]:
        """Record a shard's norm. After the last, clip like `clip_grad_norm_` and return the unblocked messages."""
        clip = self.waiting[0] if self.norms is not None else None
        if self.norms is None or not isinstance(clip, ClippedUpdate):
            return [], {}
        if (message.version, message.optimizer_index) != (clip.update.version, clip.update.optimizer_index):
            return [], {}
        self.norms[shard] = message.squared_norm
        if len(self.norms) < self.servers:
            return [], {}
        norm = sum(self.norms[index] for index in sorted(self.norms)) ** 0.5
        self.norms = None
        self.waiting[0] = msgspec.structs.replace(clip.update, grad_scale=clip_factor(clip.max_norm, norm))
        releases = {rank: msgspec.structs.replace(release, norm=norm) for rank, release in clip.releases.items()}
        return self._drain(), releases

    def forget(self, rank: int) -> None:
        """Cancel the pending releases of a departed worker."""
        for command in self.waiting:
            if isinstance(command, ClippedUpdate):
                command.releases.pop(rank, None)

    def _drain(self) -> list[m.Message]:
        commands: list[m.Message] = []
        while self.waiting and self.norms is None:
            command = self.waiting[0]
            if isinstance(command, ClippedUpdate):
                self.norms = {}
                update = command.update
                commands.append(m.ComputeNorm(update.version, update.terms, update.optimizer_index))
            else:
                commands.append(command)
                self.waiting.popleft()
        return commands


@dataclass(slots=True)
class ServerBackend(CoordinatorBackend):
    """Parameter servers: a contribution is complete once it is announced and every shard has staged its chunks.

    `shards_per_optimizer` ignores frozen chunks. See `m.Update` for `remember` and `together`.
    """

    servers: int
    shards_per_optimizer: Sequence[int]
    remember: bool = False
    together: int = 1
    announced: dict[Key, m.Announce] = field(default_factory=dict)
    staged_on: dict[Key, dict[int, int]] = field(default_factory=dict)
    """For each contribution, the shards that have staged it and their counts of chunks pushed again."""
    commands: CommandQueue = field(init=False)

    def __post_init__(self) -> None:
        self.commands = CommandQueue(self.servers)

    def announce(self, key: Key, announce: m.Announce) -> Sequence[RoundEvent]:
        self.announced[key] = announce
        return self._pop_if_complete(key)

    def staged(
        self, shard: int, contributions: Iterable[tuple[Key, int]], is_awaited: Callable[[Key], bool]
    ) -> list[Completed]:
        completed = []
        for key, redone in contributions:
            held = self.staged_on.get(key)
            if held is None:
                if not is_awaited(key):
                    continue
                held = self.staged_on[key] = {}
            if redone >= held.get(shard, 0):
                held[shard] = redone
            if len(held) == self.shards_per_optimizer[key[2]]:
                completed += self._pop_if_complete(key)
        return completed

    def _pop_if_complete(self, key: Key) -> list[Completed]:
        """Complete a contribution once the shards' counts of repeated pushes match its announcement."""
        announce, held = self.announced.get(key), self.staged_on.get(key, {})
        if announce is None:
            return []
        if announce.pushed:
            redone = {shard: count for shard, count in held.items() if count}
            if len(held) < self.shards_per_optimizer[key[2]] or redone != announce.redone:
                return []
        self.staged_on.pop(key, None)
        del self.announced[key]
        return [Completed(key, announce)]

    def flush_staged(self) -> list[Action]:
        if self.together == 1:
            return []
        self.together = 1
        return self.command(m.FlushStaged())

    def update(
        self, optimizer_index: int, updated: Updated, releases: Mapping[int, m.Release], together: int
    ) -> list[Action]:
        """Apply an update with the hyperparameters of the contribution that has the highest step."""
        furthest = updated.announced[max(updated.announced, key=lambda key: (key[3], -key[0]))]
        current = {rank: release for rank, release in releases.items() if not release.everything}
        stale = {rank: release for rank, release in releases.items() if release.everything}
        update = m.Update(
            version=updated.update.version,
            terms=tuple((term.contribution.key, term.coefficient, term.lam) for term in updated.update.terms),
            groups=furthest.groups,
            lr_scale=updated.update.lr_scale,
            max_value=furthest.max_value,
            table_lrs=furthest.table_lrs,
            optimizer_index=optimizer_index,
            to=tuple(current),
            remember=self.remember,
            together=together,
        )
        self.together = together
        if furthest.max_norm is None:
            return self.command(update) + send_each(current) + self.release(stale)
        return self.command(ClippedUpdate(update, furthest.max_norm, dict(releases))) + self._send(stale)

    def partial_norm(self, shard: int, reduced: m.PartialNorm) -> list[Action]:
        commands, releases = self.commands.partial_norm(shard, reduced)
        return self._to_shards(commands) + send_each(releases)

    def drop(self, key: Key) -> list[Action]:
        return self.command(m.DropGradient(key))

    def release(self, releases: Mapping[int, m.Release]) -> list[Action]:
        return self._send(releases) + send_each(releases)

    def _send(self, releases: Mapping[int, m.Release]) -> list[Action]:
        """Tell the shards to send the weights that these releases refer to."""
        out: list[Action] = []
        for everything in (False, True):
            if ranks := tuple(rank for rank, release in releases.items() if release.everything == everything):
                release = releases[ranks[0]]
                versions = (
                    dict(enumerate(release.versions)) if everything else {release.optimizer_index: release.version}
                )
                out += self.command(m.SendWeights(ranks, versions, everything, self.remember))
        return out

    def command(self, command: m.Message | ClippedUpdate) -> list[Action]:
        return self._to_shards(self.commands.add(command))

    def send_weights(self, ranks: Iterable[int], versions: tuple[int, ...], everything: bool) -> list[Action]:
        return self.command(m.SendWeights(tuple(ranks), dict(enumerate(versions)), everything, self.remember))

    def retire(self, rank: int, incarnation: int, but: tuple[Key, ...]) -> list[Action]:
        self.announced = {key: announce for key, announce in self.announced.items() if key[0] != rank}
        self.staged_on = {key: held for key, held in self.staged_on.items() if key[0] != rank}
        self.commands.forget(rank)
        return self.command(m.ForgetWorker(rank, incarnation, but))

    def _to_shards(self, commands: list[m.Message]) -> list[Action]:
        return [SendTo(("server", index), command) for command in commands for index in range(self.servers)]


@dataclass(slots=True)
class SharedMemoryBackend(ServerBackend):
    """Workers update one model in shared memory, so a contribution is already applied when it is announced."""

    updates: Counter[int] = field(default_factory=Counter)
    halts: dict[int, bool] = field(default_factory=dict)
    """The workers that were told to halt, and whether each has acknowledged it."""

    def restore(self, versions: tuple[int, ...]) -> None:
        self.updates = Counter(dict(enumerate(versions)))

    def announce(self, key: Key, announce: m.Announce) -> list[RoundEvent]:
        version = self.updates[announce.optimizer_index]
        self.updates[announce.optimizer_index] += 1
        return [Completed(key, msgspec.structs.replace(announce, version=version))]

    def update(
        self, optimizer_index: int, updated: Updated, releases: Mapping[int, m.Release], together: int
    ) -> list[Action]:
        return self.release(releases)

    def release(self, releases: Mapping[int, m.Release]) -> list[Action]:
        return send_each({rank: release for rank, release in releases.items() if release.stop})

    @property
    def can_admit(self) -> bool:
        return not self.halts

    def retire(self, rank: int, incarnation: int, but: tuple[Key, ...]) -> list[Action]:
        self.halts.pop(rank, None)
        return ServerBackend.retire(self, rank, incarnation, but)

    def checkpoint_writers(self, workers: Iterable[int]) -> set[int]:
        return set(self.halts or workers)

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
        halted, self.halts = self.halts, {}
        return broadcast(halted, m.Halt(over=True))
