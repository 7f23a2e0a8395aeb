"""Messages that end one training phase of a run, so that the workers can register another model or optimizer."""

from paceline.protocol.messages.agreement import Span
from paceline.protocol.messages.base import Message


class EndPhase(Message, tag="EndStage"):
    """The worker makes no more steps in this phase. It repeats the message once it `has_loaded` the phase's result."""

    has_loaded: bool = False
    spans: tuple[Span, ...] = ()


class PhaseEnded(Message, tag="StageEnded"):
    """All workers have sent the same `EndPhase`. The phase had `updates`. With `stop`, no other phase may follow."""

    updates: int
    stop: bool = False


class ClearShard(Message, tag="ClearShard"):
    """Free the shard of a phase that has ended."""
