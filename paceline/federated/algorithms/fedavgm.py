"""Federated averaging with server momentum (Hsu et al. 2019)."""

from dataclasses import dataclass
from typing import ClassVar

from paceline.federated.algorithms.base import Average, Tensors, register
from paceline.federated.algorithms.fedavg import FedAvg


@register
@dataclass(frozen=True)
class FedAvgM(FedAvg):
    """The server applies heavy-ball momentum to the average model delta."""

    kind: ClassVar[str] = "fedavgm"
    momentum: float = 0.9

    def __post_init__(self) -> None:
        super().__post_init__()
        self.require("momentum", 0 <= self.momentum < 1, "at least 0 and less than 1")

    def step(self, average: Average, state: Tensors) -> Tensors:
        for name, delta in average.delta.items():
            state[name] = delta + self.momentum * state.get(name, 0.0)
        return {name: self.lr * state[name] for name in average.delta}
