"""Track the machines that mirror the run's checkpoints, and decide which checkpoint each is offered.

A *mirror* is a machine that has joined with `--mirror`. It copies the checkpoints, so that the run can resume there if
the serving machine is lost. Checkpoints have increasing numbers. Each mirror repeats a long poll:

1. It asks for a checkpoint after the one that it has: `on_asked`.
2. It gets one answer from `offers`: the newest checkpoint, as soon as that is a later one, or else an empty offer.
3. It downloads the offered files, and each read shows that it is alive: `on_read`.

`coordinator/completion.py` makes these calls. Before a run ends, it waits while mirrors `lack` the last checkpoint.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from paceline.protocol.actions import Action, OfferCheckpoint

IDLE_REPLY_S = 5.0
"""A mirror that waits for a checkpoint gets an empty offer this often, so that it notices a dead link."""

STALLED_S = 30.0
"""A run that is ending does not wait for a mirror that has been silent for this long."""

NO_CHECKPOINT = -1
"""The number in an empty offer, and in the request of a mirror that has no checkpoint yet."""


@dataclass(slots=True)
class _MirrorState:
    has: int
    """The newest checkpoint that the mirror has copied, or has tried to copy."""
    seen_s: float
    """The time of its last request or read."""
    reply_by_s: float | None
    """The time at which its open request gets an empty offer. None means that the request has been answered."""
    offered: int = NO_CHECKPOINT
    """The answer to its last request."""


class Mirrors:
    """The connected mirrors, each under the `key` of its connection. The object is true while there is any."""

    def __init__(self) -> None:
        self._mirrors: dict[int, _MirrorState] = {}

    def __bool__(self) -> bool:
        return bool(self._mirrors)

    def on_asked(self, key: int, has: int, now_s: float) -> bool:
        """Record a mirror's request for a checkpoint after number `has`.

        Returns:
            Whether the mirror has just copied checkpoint `has`, so that the caller can time that copy.
        """
        known = self._mirrors.get(key)
        if known is None:
            # The first request is answered at once, because a mirror needs the run's id from the offer to start.
            self._mirrors[key] = _MirrorState(has=has, seen_s=now_s, reply_by_s=-math.inf)
            return False
        # An offered checkpoint counts as copied even if the copy has failed. It is therefore not offered twice on a
        # connection, and one that cannot be read holds nobody up.
        newest = max(has, known.has, known.offered)
        self._mirrors[key] = _MirrorState(has=newest, seen_s=now_s, reply_by_s=now_s + IDLE_REPLY_S)
        was_offered = known.offered != NO_CHECKPOINT
        return was_offered and has == known.offered

    def on_read(self, key: int, now_s: float) -> None:
        """Record that a mirror has read a part of an offered file."""
        self._mirrors[key].seen_s = now_s

    def on_left(self, key: int) -> None:
        """Forget a mirror whose connection has closed."""
        self._mirrors.pop(key, None)

    def lack(self, number: int, now_s: float) -> bool:
        """Return whether a responsive mirror has neither this checkpoint nor a later one."""
        for mirror in self._mirrors.values():
            is_responsive = now_s - mirror.seen_s < STALLED_S
            if is_responsive and mirror.has < number:
                return True
        return False

    def offers(self, newest: int, now_s: float) -> list[Action]:
        """Answer the mirrors that lack the `newest` complete checkpoint, and those that have waited long enough."""
        out: list[Action] = []
        for key, mirror in self._mirrors.items():
            if mirror.reply_by_s is None:  # Each request gets only one answer.
                continue
            if mirror.has < newest:
                mirror.offered = newest
            elif now_s >= mirror.reply_by_s:
                mirror.offered = NO_CHECKPOINT
            else:
                continue
            mirror.reply_by_s = None
            out.append(OfferCheckpoint(key, mirror.offered))
        return out
