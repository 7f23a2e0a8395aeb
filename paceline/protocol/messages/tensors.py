"""Messages that carry tensors between workers and shards: gradients, weights, sparse rows and model edits."""

from paceline.model.spec import StateEntry
from paceline.protocol.messages.base import Message


class InitialChunk(Message, tag="Init"):
    """The initial weights of one chunk (payload: its bytes)."""

    chunk: int


class Push(Message, tag="Push"):
    """One chunk of a gradient (payload: the `present` slices, or all if None). A later `attempt` replaces an earlier
    one. With `shared` the bytes are in the worker's shared-memory segment; a `codec` has compressed them."""

    step: int
    chunk: int
    present: tuple[int, ...] | None = None
    attempt: int = 0
    shared: bool = False
    codec: str = ""


class EditWeights(Message, tag="Edit"):
    """A chunk that the script edited (payload: its bytes). With `read`, the bytes from before the edit follow, so that
    the shard can preserve concurrent updates."""

    chunk: int
    read: bool = False


class EditOptimizerState(Message, tag="EditState"):
    """A chunk's optimizer state that the script edited (payload: the bytes of its tensors)."""

    chunk: int
    entries: tuple[StateEntry, ...]


class EditReceived(Message, tag="Edited"):
    """Acknowledges an edit, and says whether it differs from the shard's copy."""

    differs: bool


class OptimizerState(Message, tag="OptimizerState"):
    """The optimizer's state of a chunk (payload: the bytes of its tensors)."""

    chunk: int
    entries: tuple[StateEntry, ...]


class Weights(Message, tag="Values"):
    """One chunk of the parameters at `version` (payload: its bytes).

    If `slot` is 0 or more, the bytes stay in that shared-memory segment until the worker acknowledges number `sent`.
    A `difference` is a delta from the previous weights, and has no payload if it is zero.
    """

    version: int
    chunk: int
    slot: int = -1
    sent: int = 0
    difference: bool = False
    unchanged: bool = False
    """There is no payload, because the worker already holds these values."""
    codec: str = ""
    """If set, the worker keeps these values as its reference copy, and this codec decodes a `difference`."""
    held_s: float = 0.0
    """The time since the worker's last gradient reached the shard. The link does not cause this part of an exchange."""


class PullRows(Message, tag="Pull"):
    """Request rows of a sparse table once the shard has reached version `after` (payload: 64-bit row ids).

    With `lists_ids`, there is no payload, and the reply has the ids of all rows that the shard has updated.
    """

    request: int
    table: int
    after: int
    lists_ids: bool = False


class Rows(Message, tag="Rows"):
    """The reply to `PullRows` (payload: the rows, in the requested order)."""

    request: int
    version: int


class OfferSegment(Message, tag="Share"):
    """The worker's shared-memory segment, which holds its gradients and its acknowledgement for each shard."""

    path: str
    nbytes: int


class SegmentMapped(Message, tag="Shared"):
    """The shard has mapped the worker's segment, unless there was a `problem`."""

    problem: str = ""


class WeightSegment(Message, tag="Slot"):
    """A shard's shared-memory segment, which holds one copy of its chunks."""

    slot: int
    path: str
    nbytes: int
