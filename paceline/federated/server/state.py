"""The server's durable state, and the interface through which it is stored."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from paceline.federated.messages import Tensors


@dataclass
class State:
    """Everything that a restarted server needs. It contains no individual update."""

    run: str = ""
    """Identifies the federation across restarts."""
    round: int = 0
    """The number of closed rounds."""
    version: int = 0
    """The number of rounds that have changed the model."""
    weights: Tensors = field(default_factory=dict)
    buffers: tuple[str, ...] = ()
    aliases: dict[str, str] = field(default_factory=dict)
    """Maps each further name of a tied tensor to its name in `weights`."""
    frozen: str = ""
    """The hash of the frozen parameters, which all clients must share."""
    algorithm: Tensors = field(default_factory=dict)
    clients: dict[str, int] = field(default_factory=dict)
    """The index of every client that was ever enrolled."""
    revoked: set[str] = field(default_factory=set)
    roster_changed: bool = False
    """A client was revoked or reinstated, and the algorithm has not been told yet."""
    accepted: dict[str, int] = field(default_factory=dict)
    """The round of each client's last applied update."""
    privacy: dict[str, Any] = field(default_factory=dict)
    """The JSON values of the `Mechanism`."""


class Journal:
    """Receives the server's events and checkpoints. This base class discards them, and `RunFolder` stores them."""

    def write(self, kind: str, **fields: Any) -> None:
        """Record an event."""

    def save(self, state: State) -> None:
        """Make the state durable. The server calls this before it publishes any result of a round."""

    def export(self, state: State) -> None:
        """Store the final weights."""
