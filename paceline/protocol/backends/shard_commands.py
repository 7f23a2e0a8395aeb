"""Send all shards the same command sequence, pausing it while a global gradient norm is computed."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import msgspec

from paceline.protocol import messages as m
from paceline.protocol.clipping import clip_factor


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
        if (message.version, message.part) != (clip.update.version, clip.update.part):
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
                commands.append(m.ComputeNorm(command.update.version, command.update.terms, command.update.part))
            else:
                commands.append(command)
                self.waiting.popleft()
        return commands
