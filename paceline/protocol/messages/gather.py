"""An all-gather of small values, such as metrics and decisions, through the coordinator."""

from typing import Any

from paceline.protocol.messages.base import Message

OUT_OF_BATCHES = "the end of its batches"
"""The name that the coordinator gives to the call of a worker that waits for the end of the epoch instead."""

EVALUATION = "start of an evaluation"
"""A call whose name starts with this is answered for each worker alone, if another worker is in a different call."""

OPTIMIZER_STEP = "the optimizer's step"
"""The last call with an `order` in each step. Until its release, a worker makes no other."""


class Gather(Message, tag="Gather"):
    """A worker's `value` for the all-gather called `name`. The worker waits for `Gathered`.

    One that `is_of_step` does not wait for workers without a batch, as an update does not. Nor does one with an
    `order`, which a layer makes. If workers are in different calls, those with the lowest order are answered first.
    """

    name: str
    value: Any = None
    is_of_step: bool = False
    order: tuple[int, ...] = ()


class Gathered(Message, tag="Gathered"):
    """The request of each worker, by rank. It is empty for a worker that started after training began."""

    requests: dict[int, Gather]
