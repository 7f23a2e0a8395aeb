"""What workers and shards say to each other: gradients, values, rows, and what scripts change."""

from __future__ import annotations

from paceline.protocol.messages.core import Message
from paceline.state.spec import Entry


class Init(Message, frozen=True):
    """The initial values of one piece (payload: its bytes)."""

    piece: int


class Push(Message, frozen=True):
    """One piece of a contribution (payload: the bytes of its present slices; None: all of them). A later `attempt`
    takes the place of an earlier one. `shared`: the bytes are in the worker's segment instead. `coded`: they are what
    the run's codec makes of the values."""

    step: int
    piece: int
    present: tuple[int, ...] | None = None
    attempt: int = 0
    shared: bool = False
    coded: bool = False


class Edit(Message, frozen=True):
    """The values of a piece as the script has changed them (payload: their bytes; with `read`, then those that it had
    received, so that what others did meanwhile is kept)."""

    piece: int
    read: bool = False


class EditState(Message, frozen=True):
    """The optimizer's state of a piece as the script has changed it (payload: the bytes of its tensors)."""

    piece: int
    entries: tuple[Entry, ...]


class Edited(Message, frozen=True):
    """The shard holds the edit of a piece; whether it is any other than what was there."""

    differs: bool


class OptimizerState(Message, frozen=True):
    """The optimizer's state of a piece (payload: the bytes of its tensors)."""

    piece: int
    entries: tuple[Entry, ...]


class Values(Message, frozen=True):
    """One piece of the parameters at `version` (payload: its bytes). From `slot` 0 on the bytes are in that segment of
    the shard instead, until the worker has noted that it took what was sent with number `sent`. A `difference` is to be
    added to the values before; without a payload there is none."""

    version: int
    piece: int
    slot: int = -1
    sent: int = 0
    difference: bool = False
    unchanged: bool = False
    """There is no payload, because the worker already holds these values."""


class Pull(Message, frozen=True):
    """Rows of a sparse table, please, once the shard is at version `after` (payload: their ids, 64-bit)."""

    request: int
    table: int
    after: int


class Rows(Message, frozen=True):
    """The rows that a `Pull` asked for (payload: their bytes, in its order), of `version`."""

    request: int
    version: int


class Share(Message, frozen=True):
    """The worker's segment: what it took, by shard, and its gradients."""

    path: str
    nbytes: int


class Shared(Message, frozen=True):
    """Whether the shard can read the worker's segment; if not, why."""

    problem: str = ""


class Slot(Message, frozen=True):
    """A segment of the shard, with room for one copy of its pieces."""

    slot: int
    path: str
    nbytes: int
