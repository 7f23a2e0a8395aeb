"""What the run folder, the machines and the mirrors report about checkpoints."""

from collections.abc import Collection, Mapping, Sequence

from msgspec import field

from paceline.protocol import messages as m
from paceline.utils.records import Record

Stages = Mapping[int, m.CheckpointFile]
"""Stage files, by the rank of the machine that saved them."""

Holdings = Sequence[Collection[m.StoredStage]]
"""The stage files on each of some machines' disks."""


class FolderOpened(Record):
    """The run starts with this `newest` complete checkpoint, or -1, and with `pending` ones that lack these files."""

    newest: int
    pending: Mapping[int, Stages] = field(default_factory=dict)


class ManifestWritten(Record):
    """The result of `CommitCheckpoint`. The checkpoint is pending if stage files are `missing` from the run folder."""

    number: int
    problem: str = ""
    missing: Stages = field(default_factory=dict)


class StageAdvanced(Record):
    """A further part of a stage file is in the run folder."""


class StageReceived(Record):
    """The file that `RequestStage` asked for is in the run folder, or cannot be copied."""

    number: int
    rank: int
    problem: str = ""


class CheckpointCompleted(Record):
    """The result of `CompleteCheckpoint`."""

    number: int
    problem: str = ""


class MachinesFormed(Record):
    """So many joined machines have formed the run's worker."""

    count: int


class DisksLost(Record):
    """The run will restart with only the disks of the `survivors`, given by rank, and of these `arrivals`."""

    arrivals: Holdings
    survivors: Collection[int] = ()
    machines: int | None = None
    """The size of the next group, if it may differ. Only the machine of a stage's own rank can supply its file."""
    unusable: int = -1
    """A checkpoint whose stage files are known not to fit that group."""


class MachinesDismissed(Record):
    """The machines were told that the run has ended. With `keeps_stages`, a resume may need their stage files."""

    keeps_stages: bool


class MirrorAsked(Record):
    """A mirror wants a checkpoint after number `has`. `mirror` identifies its connection."""

    mirror: int
    has: int = -1


class MirrorRead(Record):
    """A mirror has read a part of what it was offered."""

    mirror: int


class MirrorLeft(Record):
    """A mirror's connection has closed."""

    mirror: int


CheckpointEvent = (
    FolderOpened | ManifestWritten | StageAdvanced | StageReceived | CheckpointCompleted | MachinesFormed | DisksLost
    | MachinesDismissed | MirrorAsked | MirrorRead | MirrorLeft
)  # fmt: skip
