"""Connection-level messages: the handshake, heartbeats, and remote access to the run folder."""

from typing import Any, Literal

from msgspec import field

from paceline.errors import JobError
from paceline.protocol.findings import Precaution
from paceline.protocol.messages.base import Message

PROTOCOL = 16
"""The version of the wire protocol. Raise it with every change that an older peer would misread."""


def check_protocol(worker: int, server: int) -> None:
    """Raise JobError unless both ends of a join handshake speak the same protocol."""
    if worker != server:
        what = f"the worker speaks paceline protocol {worker}, and the server speaks protocol {server}"
        raise JobError(what, f"upgrade paceline on the {'worker' if worker < server else 'server'}")


class Hello(Message, tag="Hello"):
    """The first message in each direction of a link, which identifies the sender.

    An external worker sends -1 as `incarnation`, and usually as `index`. It greets again after server 0's `Welcome`.
    """

    role: Literal["worker", "server"]
    index: int
    incarnation: int = 0
    lane: int = 0
    """The index among parallel links between the same two processes. Lanes above 0 carry only chunks."""
    pid: int = 0
    host: str = ""
    """With `pid`, lets a peer on the same host check that the process is alive."""
    protocol: int = 1
    """Set by a joining worker. Peers of protocol 1 omit it."""
    session: str = ""
    """A random ID of the server process, by which a reconnecting worker detects a restart."""
    leads_machines: bool = False
    """Whether the joining process leads a complete group of `machines`."""
    processes: int = 0
    """The number of ranks of a joining worker that has its own `parallel` settings."""
    origin: str = ""
    """A joining worker's host name and working folder. Unlike `host`, it survives a reboot."""


class Welcome(Message, tag="Welcome"):
    """Assigns a slot to an external worker. `folder` is the run folder on `host`, whose Unix time is `time_s`."""

    index: int
    incarnation: int
    job: dict[str, Any]
    addresses: tuple[str, ...]
    folder: str
    host: str
    time_s: float
    checkpoint: int = field(default=-1, name="cut")
    """The checkpoint to resume from. It is set only for the initial workers of a resumed run."""
    protocol: int = 1
    session: str = ""
    """As in `Hello`, for a worker that must rejoin before it has been greeted."""
    run: str = ""
    """Set, with an `index` of -1, if the process must first meet other `machines`. It is an id of the run folder."""
    local_rank: int = -1
    """The index of the worker's first process among the run's processes on its host. Older servers omit it."""
    memory_restarts: int = 0
    """How often the run has started again because its first step ran out of memory."""
    is_restart: bool = False
    """Whether the launcher has chosen `checkpoint` after a failure, and not the user."""
    precautions: tuple[Precaution, ...] = ()
    """What the run's failed checks have imposed."""
    may_return: bool = False
    """Whether a failed check may start the script again."""


class Rejoin(Message, tag="Rejoin"):
    """Asks server 0, before `Hello`, whether a worker that lost its link to `session` can continue."""

    session: str
    rank: int
    incarnation: int


RejoinStatus = Literal["ok", "restarted", "taken", "full", "over"]
"""With "taken" and "full", another process holds the rank. With "taken", other ranks are free."""


class RejoinReply(Message, tag="RejoinReply"):
    """The reply to `Rejoin`."""

    status: RejoinStatus


class Version(Message, tag="Version"):
    """The sender's `PROTOCOL` and paceline version. A server answers with its own, even without `Hello`."""

    protocol: int
    release: str


class FindLeader(Message, tag="FindLeader"):
    """Asks server 0, without `Hello`, for the leader of the multi-rank worker whose ranks share `key`."""

    key: str


class Leader(Message, tag="Leader"):
    """A leader's announcement, which server 0 repeats in reply to `FindLeader`. Until there is one, the reply has no
    `address`, and `job` is the run's instead of the worker's."""

    key: str
    address: str
    worker: int
    job: dict[str, Any]
    local_rank: int = -1


class Heartbeat(Message, tag="Beat"):
    """Sent periodically between the coordinator and every other process."""


class ReadFile(Message, tag="Read"):
    """Request a part of a file of the resumed checkpoint, a mirror or the project. The reply repeats `attempt`."""

    file: str
    start: int
    nbytes: int
    attempt: int = 0


class FileData(Message, tag="Found"):
    """The reply to `ReadFile`. `size` is the length of the whole file."""

    data: bytes
    size: int
    attempt: int = 0


class WriteFile(Message, tag="Write"):
    """Write the payload to a file in the run folder. The reply repeats `attempt`.

    A file with a `size` appears once it is whole and has the checksum `crc32`. Other files grow.
    If it `is_stream`, its checksum follows its contents, and `crc32` only tells it from other streams.
    """

    name: str
    start: int
    size: int = 0
    crc32: int = 0
    attempt: int = 0
    is_stream: bool = False


class FileWritten(Message, tag="Written"):
    """The number of bytes of a file that have been written, or the error."""

    name: str
    size: int
    problem: str = ""
    attempt: int = 0
