"""Track the machines that mirror the run's checkpoints, and decide what each is offered."""

from __future__ import annotations

import math
from dataclasses import dataclass

from paceline.protocol.actions import Action, OfferCheckpoint

IDLE_REPLY_S = 5.0
"""A mirror that waits for a checkpoint gets an empty offer this often, so that it notices a dead link."""

STALLED_S = 30.0
"""A run that is ending does not wait for a mirror that has been silent for this long."""


@dataclass(slots=True)
class _MirrorState:
    has: int
    seen_s: float
    reply_by_s: float | None
    """None unless it waits for an offer."""
    offered: int = -1


class Mirrors:
    """Each request of a mirror gets one offer. The object is true while any mirror is connected."""

    def __init__(self) -> None:
        self._mirrors: dict[int, _MirrorState] = {}

    def __bool__(self) -> bool:
        return bool(self._mirrors)

    def on_asked(self, key: int, has: int, now_s: float) -> bool:
        """Record a request, and return whether the mirror has just copied checkpoint `has`.

        No checkpoint is offered twice on a connection, so one that cannot be read holds nobody up.
        """
        if (known := self._mirrors.get(key)) is None:
            self._mirrors[key] = _MirrorState(has, now_s, -math.inf)
            return False
        self._mirrors[key] = _MirrorState(max(has, known.has, known.offered), now_s, now_s + IDLE_REPLY_S)
        return has == known.offered >= 0

    def on_read(self, key: int, now_s: float) -> None:
        self._mirrors[key].seen_s = now_s

    def on_left(self, key: int) -> None:
        self._mirrors.pop(key, None)

    def lack(self, number: int, now_s: float) -> bool:
        """Return whether a responsive mirror has neither this checkpoint nor a later one."""
        return any(each.has < number and now_s - each.seen_s < STALLED_S for each in self._mirrors.values())

    def offers(self, newest: int, now_s: float) -> list[Action]:
        """Answer the mirrors that lack the `newest` complete checkpoint, and those that have waited long enough."""
        out: list[Action] = []
        for key, mirror in self._mirrors.items():
            if mirror.reply_by_s is not None and (mirror.has < newest or now_s >= mirror.reply_by_s):
                mirror.reply_by_s, mirror.offered = None, newest if mirror.has < newest else -1
                out.append(OfferCheckpoint(key, mirror.offered))
        return out
