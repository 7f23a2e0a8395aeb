"""Connections that server 0 relays, and tensors that servers add up without updating weights with them."""

from typing import Literal

from msgspec import field

from paceline.protocol.messages.base import Message
from paceline.protocol.status import State

RELAYED = "relayed"
"""The address under which a worker registers if its all-reduce passes through the servers."""

CHUNK_BYTES = 1 << 20
"""The largest payload of these messages."""


class RelayRequest(Message, tag="RelayRequest"):
    """Asks server 0, without `Hello`, to join this connection to the one on which `target` asks for the same `key`.

    `address` is where `source` has tried to reach `target`. A request for another server is passed on to that server.
    """

    key: bytes
    source: tuple[Literal["worker", "server"], int]
    target: tuple[Literal["worker", "server"], int]
    address: str


class RelayReply(Message, tag="RelayReply"):
    """If `is_connected`, all later bytes are those of the other end. Otherwise the request may be repeated."""

    is_connected: bool


class Unreachable(Message, tag="Unreachable"):
    """A machine tells server 0 that it could not connect to the machine with this rank."""

    rank: int


class Notice(Message, tag="Notice"):
    """Text from server 0 for the terminal of a process that has joined."""

    text: str


class RunStatus(Message, tag="RunStatus"):
    """The fields of a new `Status`, for the terminal of a process that has joined."""

    state: State
    detail: str = ""


class Relay(Message, tag="Relay"):
    """Chunk `number` of a group's collectives (payload: its bytes). `members` are ranks with their incarnations. With
    `is_sum` every member sends a chunk and receives the sum; otherwise the other members receive this chunk."""

    generation: int
    number: int
    members: tuple[tuple[int, int], ...]
    dtype: str
    is_sum: bool


class Relayed(Message, tag="Relayed"):
    """The result of `Relay` (payload: its bytes)."""

    generation: int
    number: int


class CoClipped(Message, tag="CoClipped"):
    """Chunk `number` of a gradient that counts only towards the clipping norm of a step (payload: its bytes)."""

    optimizer_index: int = field(name="part")
    step: int
    name: str
    number: int
    dtype: str
