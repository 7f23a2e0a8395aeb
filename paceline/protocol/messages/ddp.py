"""Messages of `paceline run --ddp`, between its hub, the agent on each node, and the ranks.

An agent and the hub each send their whole state, and send it again after a reconnection. So no loss or repetition of a
message matters. The ranks use the links of `machines.py`, and their messages to the hub travel under the topics here.
"""

from typing import Literal

from msgspec import field

from paceline.protocol.messages.base import Message
from paceline.utils.records import Record

RANK_REPORT = "report"
STORE = "store"
RANK_ENDED = "ended"
"""The hub tells the ranks, in one byte, whose program has ended."""
DEADLOCK = "deadlock"
"""The hub tells the ranks where all of them wait."""
AGENT_LOST = "agent lost"
"""A rank tells the hub that its agent was killed."""


class RankFailure(Record):
    """Why a rank has ended with an error. `error` names a class of `paceline.errors`."""

    error: str
    what: str
    fix: str


class NodeState(Message, tag="NodeState"):
    """What the agent of one `paceline run` or `paceline join` offers, and what its ranks do.

    Attributes:
        node: A random id of the agent.
        name: Its host's name.
        ranks: The number of ranks that it starts.
        script: The hash of the Python file that its command names, if any.
        host_number: Its position in `--hosts`, from 1. It is 0 if the user has started it.
        hash_seed: The PYTHONHASHSEED of its own environment, or else 0.
        attempt: The attempt that it has started last, to which the remaining fields refer.
        ended: The global ranks whose processes have exited.
        failure: The first of them with an error.
        signal: The number of the signal with which its user has stopped it.
    """

    node: str
    name: str
    ranks: int
    protocol: int
    script: str = ""
    host_number: int = 0
    hash_seed: int = 0
    attempt: int = -1
    ended: tuple[int, ...] = ()
    failure: RankFailure | None = None
    signal: int = 0

    @property
    def is_running(self) -> bool:
        return self.attempt >= 0 and len(self.ended) < self.ranks


class NodeOrder(Message, tag="NodeOrder"):
    """Tells an agent to run the ranks of an `attempt`, or none if that is -1. With a `signal`, it stops them."""

    attempt: int = -1
    first_rank: int = 0
    node_rank: int = 0
    nodes: int = 0
    run_id: str = ""
    signal: int = 0
    hash_seed: int = 0


class RankReport(Record):
    """A rank's totals, and what its program waits for.

    Attributes:
        calls: The number of its collectives and receives.
        sent, received: By global rank, the number of messages.
        waited_s: The time for which its program has waited for calls.
        waited_for_s: By global rank, the part of that time in which that rank's message was missing.
        call: The call for which it waits now, if any.
        group: The ranks of that call's process group.
        missing: Those whose messages the call still needs.
        may_go_on: Whether the program could continue without them, in another thread or after a short timeout.
    """

    calls: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    sent: dict[int, int] = field(default_factory=dict)
    received: dict[int, int] = field(default_factory=dict)
    waited_s: float = 0.0
    waited_for_s: dict[int, float] = field(default_factory=dict)
    call: str = ""
    group: tuple[int, ...] = ()
    missing: tuple[int, ...] = ()
    may_go_on: bool = False


StoreMethod = Literal[
    "set", "append", "get", "add", "compare_set", "delete_key", "check", "wait", "list_keys", "cancel"
]


class StoreRequest(Record):
    """A call of a `torch.distributed.Store`. The reply repeats its `number`, and so does a "cancel"."""

    number: int
    method: StoreMethod
    keys: tuple[str, ...] = ()
    value: bytes = b""
    expected: bytes = b""
    amount: int = 0


class StoreReply(Record):
    """The result of a `StoreRequest`, in the field that suits its method."""

    number: int
    value: bytes = b""
    count: int = 0
    keys: tuple[str, ...] = ()
    error: str = ""
