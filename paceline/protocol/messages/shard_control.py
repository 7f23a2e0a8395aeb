"""The coordinator's commands to the shards, and their replies."""

from typing import Any

from msgspec import field

from paceline.model.spec import ModelSpec
from paceline.policies.core import Key
from paceline.protocol.messages.base import Message
from paceline.utils.records import Record


class SetUpShard(Message, tag="Setup"):
    """The model's description, from which each shard computes the same chunk layout."""

    spec: ModelSpec
    shards: int
    piece_bytes: int
    has_archive: bool = False
    """Whether frozen parameters and initial buffers are in the archive, and are not uploaded."""
    busy_cores: int = 0
    """The number of cores that workers use on this server's host."""


class HoldsInitial(Message, tag="HoldsInitial"):
    """A joining worker already holds the initial values of these chunks."""

    worker: int
    incarnation: int
    chunks: tuple[int, ...]


class ShardReady(Message, tag="SetUp"):
    """The reply to `SetUpShard`."""


class ShardInitialised(Message, tag="Initialised"):
    """The shard has received all its initial weights."""


class Staged(Message, tag="Staged"):
    """The shard has all its chunks of these contributions. Each key comes with the number of chunks pushed again."""

    contributions: tuple[tuple[Key, int], ...]


Terms = tuple[tuple[Key, float, float], ...]
"""The terms of a weighted gradient sum, in summation order: key, coefficient, delay compensation strength."""


class ComputeNorm(Message, tag="Reduce"):
    """Request the squared norm of an update's gradient, for clipping."""

    version: int
    terms: Terms
    optimizer_index: int = field(default=0, name="part")


class PartialNorm(Message, tag="Reduced"):
    """The squared L2 norm of this shard's slice of the averaged gradient."""

    version: int
    squared_norm: float
    optimizer_index: int = field(default=0, name="part")


class Update(Message, tag="Update"):
    """Step the optimizer with the weighted sum of `terms`, and stream the resulting `version` to the workers `to`."""

    version: int
    terms: Terms
    groups: tuple[dict[str, Any], ...]
    lr_scale: float = 1.0
    grad_scale: float = 1.0
    max_value: float | None = None
    table_lrs: tuple[float, ...] = ()
    optimizer_index: int = field(default=0, name="part")
    to: tuple[int, ...] = ()
    remember: bool = False
    """Keep a copy of the weights sent to each worker, for delay compensation."""
    together: int = 1
    """From now on, delay `Staged` until this many contributions are complete."""


class FlushStaged(Message, tag="Hurry"):
    """Report each contribution at once, because fewer than `Update.together` may arrive."""


class DropGradient(Message, tag="Drop"):
    """Free a contribution that no update will use."""

    key: Key


class SendWeights(Message, tag="Send"):
    """Send the optimizer groups in `versions` to `workers`. `everything` includes the frozen parameters."""

    workers: tuple[int, ...]
    versions: dict[int, int]
    everything: bool = False
    remember: bool = False


class ResolveEdit(Message, tag="Adopt"):
    """Apply a worker's pending model edit if `use` is set, and otherwise drop it."""

    worker: int
    use: bool


class SendOptimizerState(Message, tag="SendState"):
    """Send the optimizer's state to a worker."""

    worker: int


class ForgetWorker(Message, tag="Forget"):
    """Drop everything that a departed worker has staged, except for the contributions in `but`."""

    worker: int
    incarnation: int
    but: tuple[Key, ...] = ()


class SaveTables(Message, tag="Keep"):
    """Write the rows of all sparse tables to disk."""


class TablesSaved(Message, tag="Kept"):
    """The reply to `SaveTables`."""


class SaveCheckpoint(Message, tag="SaveCut"):
    """Write checkpoint `number`. Workers save the state that they captured last. Shards save their state at this
    point in the command sequence, and take common buffers from `newest`, the optimizer group updated last."""

    number: int = field(name="cut")
    newest: int = 0


class SnapshotTaken(Message, tag="Copied"):
    """The shard has copied the shared-memory model, so workers may write to it again."""


class CheckpointFile(Record):
    """The name, size and checksum of one file in a checkpoint."""

    file: str
    nbytes: int
    crc32: int


class CheckpointSaved(Message, tag="CutSaved"):
    """A shard or worker has written the files `parts` of checkpoint `number`, unless there was a `problem`."""

    number: int = field(name="cut")
    parts: tuple[CheckpointFile, ...] = ()
    problem: str = ""


class GraceExpired(Message, tag="Due"):
    """The coordinator's timer: the update after `version` must stop waiting for stragglers."""

    optimizer_index: int = field(name="part")
    version: int


class Shutdown(Message, tag="Close"):
    """The run is over. A server passes this on over the data links that it is about to close."""

    keeps_stages: bool = False
    """For a machine: the run was stopped early, so a resume may need its stage files."""
