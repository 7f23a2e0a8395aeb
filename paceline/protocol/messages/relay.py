"""Tensors that servers add up without updating weights with them."""

from __future__ import annotations

from msgspec import field

from paceline.protocol.messages.base import Message

RELAYED = "relayed"
"""The address under which a worker registers if its all-reduce passes through the servers."""

CHUNK_BYTES = 1 << 20
"""The largest payload of these messages."""


class Relay(Message, frozen=True, tag="Relay"):
    """Chunk `number` of a group's collectives (payload: its bytes). `members` are ranks with their incarnations. With
    `is_sum` every member sends a chunk and receives the sum; otherwise the other members receive this chunk."""

    generation: int
    number: int
    members: tuple[tuple[int, int], ...]
    dtype: str
    is_sum: bool


class Relayed(Message, frozen=True, tag="Relayed"):
    """The result of `Relay` (payload: its bytes)."""

    generation: int
    number: int


class CoClipped(Message, frozen=True, tag="CoClipped"):
    """Chunk `number` of a gradient that counts only towards the clipping norm of a step (payload: its bytes)."""

    optimizer_index: int = field(name="part")
    step: int
    name: str
    number: int
    dtype: str
