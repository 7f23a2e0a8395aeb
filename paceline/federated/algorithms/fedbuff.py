"""FedBuff: buffered asynchronous aggregation (Nguyen et al. 2022)."""

from dataclasses import dataclass
from typing import ClassVar

from paceline.federated.algorithms.base import Algorithm, Average, Tensors, register


@register
@dataclass(frozen=True)
class FedBuff(Algorithm):
    """`clients_per_round` clients train at any time, and the server steps after every `buffer` updates."""

    kind: ClassVar[str] = "fedbuff"
    uniform: ClassVar[bool] = True
    asynchronous: ClassVar[bool] = True
    buffer: int = 10
    lr: float = 1.0
    exponent: float = 0.5

    def __post_init__(self) -> None:
        self.require("buffer", self.buffer >= 1, "1 or more")
        self.require("lr", self.lr > 0, "a positive number")
        self.require("exponent", self.exponent >= 0, "0 or more")

    def discount(self, staleness: int) -> float:
        """Return the factor for a delta whose starting weights are `staleness` server steps old."""
        return (1 + staleness) ** -self.exponent

    def step(self, average: Average, state: Tensors) -> Tensors:
        return {name: self.lr * delta for name, delta in average.delta.items()}
