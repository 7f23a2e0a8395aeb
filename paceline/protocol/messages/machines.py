"""Messages between the machines that form a worker, and server 0, where they meet."""

from msgspec import field

from paceline.protocol.messages.base import Message
from paceline.protocol.messages.shard_control import CheckpointFile
from paceline.utils.records import Record

SERVER = -1
"""Stands for server 0 where a machine's rank is expected."""

TUNNEL = "tunnel"
FILES = "files"
"""The topics between a machine and server 0: the leader's connection to the coordinator, and checkpoint files."""

IDLE = "idle"
"""The topic on which the leader tells server 0 the ranks that its worker no longer needs, one in each byte."""

StoredStage = tuple[int, str, int]
"""A stage file on a machine's own disk: its checkpoint's number, its name and its CRC-32."""


class OfferedDevice(Record):
    """One of the `count` devices of a `paceline join --devices`, whose random id is `join`. Each is a machine."""

    join: str
    index: int
    count: int


class MachineHello(Message, tag="MachineHello"):
    """The first message on each of a machine's connections to server 0.

    `machine` is a random id of the process, and `address` is where other machines can try to reach it. A machine that
    belongs to a `group` already names it. A launched machine also brings its `rank`, and one that may be left out or
    lead alone brings its `flops`. `name` is its host name, and `is_spare` repeats what server 0 has last told it.
    """

    machine: str
    host: str
    address: str
    stages: tuple[StoredStage, ...] = ()
    group: str = ""
    rank: int = -1
    flops: float = 0.0
    name: str = ""
    is_spare: bool = False
    device: OfferedDevice | None = None
    device_name: str = ""
    is_writer: bool = False
    """Whether `paceline run` has started it to write the program's files. It must lead."""
    pid: int = 0
    """Its process id, which stays the same when it runs its script again."""


class Roster(Message, tag="Roster"):
    """Tells a machine its group and its `rank` there. Server 0 sends it again whenever a member has reconnected."""

    group: str
    rank: int
    hosts: tuple[str, ...]
    addresses: tuple[str, ...]
    local_rank: int = -1
    """The machine's index among the run's machines on its host. It selects the device."""
    siblings: dict[int, int] = field(default_factory=dict)
    """The ranks of the group's other devices from this machine's `paceline join`, each with its device's index."""


class StandBy(Message, tag="StandBy"):
    """Tells a new machine that it has the place of an idle one, and is needed only when the run restarts."""


class MachineTraffic(Message, tag="MachineTraffic"):
    """Tells server 0 how many bytes a machine has sent to the others since its last report."""

    nbytes: int


class Segment(Message, tag="Segment"):
    """Piece `number` of the stream from `source` to `target` (payload: its bytes). `more` continues in the next piece.

    `received` acknowledges that many pieces of the opposite stream. A segment without a number does only that.
    """

    source: int
    target: int
    received: int
    number: int = -1
    topic: str = ""
    more: bool = False


class CopyStage(Message, tag="CopyStage"):
    """Asks a machine to upload its file of checkpoint `number`, or none if that is -1, and to `keep` only these."""

    number: int = field(name="cut")
    is_urgent: bool
    keep: tuple[int, ...]
    part: CheckpointFile | None = None
    """The file's size and checksum in the manifest."""


class StageFailed(Message, tag="StageFailed"):
    """A machine cannot upload its file of checkpoint `number`."""

    number: int = field(name="cut")
    problem: str
