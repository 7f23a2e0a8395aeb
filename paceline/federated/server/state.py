"""The server's durable state, and the interface through which it is stored."""

from dataclasses import dataclass, field
from typing import Any

from paceline.federated.declaration import Declaration
from paceline.federated.messages import Ledgers, Metrics, Pooled, Tensors


@dataclass
class Best:
    """The round with the best value of a metric."""

    metric: str
    is_maximum: bool
    round: int
    value: float
    sites: Metrics
    """Each site's own value and weight."""
    failures: int
    """The number of sites that have failed in the evaluation, or whose value was refused."""
    last_round: int
    """The last round that was compared with it."""
    evaluations_since: int = 0


@dataclass
class State:
    """Everything that a restarted server needs. It contains no individual update."""

    run: str = ""
    """Identifies the federation across restarts."""
    round: int = 0
    """The last round that was applied or skipped."""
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
    attempt: int = 0
    """The number of attempts at the next round that were not applied."""
    ledgers: dict[str, Ledgers] = field(default_factory=dict)
    """Each site's own privacy ledgers, which it gets back if it loses its folder."""
    declaration: Declaration = field(default_factory=Declaration)
    adapter: str = ""
    """The configuration of the model's PEFT adapter, as JSON."""
    agreed: dict[str, str] = field(default_factory=dict)
    """The digests on which the sites have agreed in the last check."""
    statistics: dict[str, Pooled] = field(default_factory=dict)
    best: Best | None = None
    best_weights: Tensors = field(default_factory=dict)
    best_accepted: dict[str, int] = field(default_factory=dict)
    """`accepted` after the best round, by which each client finds the local layers of that round."""
    repeats: int = 0
    """The number of attempts in which sites have trained, and that have not counted as a round."""
    missed_since: int = 0
    """The first round since the last applied one that was skipped for another reason than a lack of data, or 0."""
    has_opted_in: bool = False
    """Whether a site's script has asked for the check."""


class Journal:
    """Receives the server's events and checkpoints. This base class discards them, and `RunFolder` stores them."""

    def write(self, kind: str, **fields: Any) -> None:
        """Record an event."""

    def save(self, state: State) -> None:
        """Make the state durable. The server calls this before it publishes any result of a round."""

    def export(self, state: State) -> None:
        """Store the final weights."""

    def export_statistics(self, state: State) -> None:
        """Store the declaration and the statistics."""
