"""Federated averaging (McMahan et al. 2017)."""

from dataclasses import dataclass
from typing import ClassVar

from paceline.federated.algorithms.base import Algorithm, Average, Tensors, register


@register
@dataclass(frozen=True)
class FedAvg(Algorithm):
    """The server adds `lr` times the average model delta."""

    kind: ClassVar[str] = "fedavg"
    lr: float = 1.0

    def __post_init__(self) -> None:
        self.require("lr", self.lr > 0, "a positive number")

    def step(self, average: Average, state: Tensors) -> Tensors:
        return {name: self.lr * delta for name, delta in average.delta.items()}
