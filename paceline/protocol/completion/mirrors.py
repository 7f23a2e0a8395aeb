"""Track the machines that mirror the run's checkpoints, and decide which checkpoint each is offered.

A *mirror* is a machine that has joined with `--mirror`. It copies the checkpoints, so that the run can resume there if
the serving machine is lost. Checkpoints have increasing numbers. Each mirror repeats a long poll:

1. It asks for a checkpoint after the one that it has: `on_asked`.
2. It gets one answer from `offers`: the newest checkpoint, as soon as that is a later one, or else an empty offer.
3. It downloads the offered files, and each read shows that it is alive: `on_read`.

For example, a mirror that has checkpoint 3 asks, and is offered 4 once that is saved. It downloads the files and asks
again with `has=4`. That request is the only confirmation of the copy.

The coordinator, which directs the run, makes these calls in `coordinator/completion.py`. It calls `offers` after each
event and as time passes. Before the run ends, it waits while `is_any_behind` the last checkpoint.
"""

import math
from dataclasses import dataclass

from paceline.protocol.actions import Action, OfferCheckpoint

IDLE_REPLY_S = 5.0
"""A mirror that waits for a checkpoint gets an empty offer this often, so that it notices a dead link."""

STALLED_S = 30.0
"""A run that is ending does not wait for a mirror that has been silent for this long."""

NO_CHECKPOINT = -1
"""The number in an empty offer, and in the request of a mirror that has no checkpoint yet."""

AT_ONCE = -math.inf
"""A deadline that has always passed."""


@dataclass(slots=True)
class _MirrorState:
    done_with: int
    """The newest checkpoint that the mirror has copied, or has failed to copy. Only later ones are offered."""
    seen_s: float
    """The time of its last request or read."""
    reply_by_s: float | None
    """The time at which its open request gets an empty offer. None means that the request has been answered."""
    offered: int = NO_CHECKPOINT
    """The answer to its last request."""


class Mirrors:
    """The connected mirrors, each under the `key` of its connection."""

    def __init__(self) -> None:
        self._mirrors: dict[int, _MirrorState] = {}

    @property
    def is_any_connected(self) -> bool:
        """Whether the run has a mirror."""
        return bool(self._mirrors)

    def on_asked(self, key: int, has: int, now_s: float) -> bool:
        """Record a mirror's request for a checkpoint after number `has`.

        Returns:
            Whether the mirror has just copied checkpoint `has`, so that the caller can time that copy.
        """
        previous = self._mirrors.get(key)
        if previous is None:
            # The first request is answered at once, because a mirror needs the run's id from the offer to start.
            self._mirrors[key] = _MirrorState(done_with=has, seen_s=now_s, reply_by_s=AT_ONCE)
            return False
        # A mirror that was offered 4 and still has 3 has failed to copy it. It is done with 4 all the same, so that a
        # checkpoint that cannot be read is not offered forever, and does not delay the end of the run.
        done_with = max(has, previous.done_with, previous.offered)
        self._mirrors[key] = _MirrorState(done_with=done_with, seen_s=now_s, reply_by_s=now_s + IDLE_REPLY_S)
        return previous.offered != NO_CHECKPOINT and has == previous.offered

    def on_read(self, key: int, now_s: float) -> None:
        """Record that a mirror has read a part of an offered file."""
        self._mirrors[key].seen_s = now_s

    def on_left(self, key: int) -> None:
        """Forget a mirror whose connection has closed."""
        self._mirrors.pop(key, None)

    def is_any_behind(self, number: int, now_s: float) -> bool:
        """Return whether a responsive mirror has yet to copy checkpoint `number` or a later one."""
        for mirror in self._mirrors.values():
            is_responsive = now_s - mirror.seen_s < STALLED_S
            if is_responsive and mirror.done_with < number:
                return True
        return False

    def offers(self, newest: int, now_s: float) -> list[Action]:
        """Answer the mirrors that lack the `newest` complete checkpoint, and those that have waited long enough."""
        out: list[Action] = []
        for key, mirror in self._mirrors.items():
            if mirror.reply_by_s is None:  # Each request gets only one answer.
                continue
            if mirror.done_with < newest:
                mirror.offered = newest
            elif now_s >= mirror.reply_by_s:
                mirror.offered = NO_CHECKPOINT
            else:  # The request stays open.
                continue
            mirror.reply_by_s = None
            out.append(OfferCheckpoint(key, mirror.offered))
        return out
