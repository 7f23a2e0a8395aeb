"""Messages that end one training stage of a run, so that the workers can register another model or optimizer."""

from __future__ import annotations

from paceline.protocol.messages.agreement import Span
from paceline.protocol.messages.base import Message


class EndStage(Message, frozen=True, tag="EndStage"):
    """The worker makes no more steps in this stage. It repeats the message once it `has_loaded` the stage's result."""

    has_loaded: bool = False
    spans: tuple[Span, ...] = ()


class StageEnded(Message, frozen=True, tag="StageEnded"):
    """All workers have sent the same `EndStage`. The stage had `updates`. With `stop`, no other stage may follow."""

    updates: int
    stop: bool = False


class ClearShard(Message, frozen=True, tag="ClearShard"):
    """Free the shard of a stage that has ended."""
