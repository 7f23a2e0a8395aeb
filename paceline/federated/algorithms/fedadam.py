"""FedAdam (Reddi et al. 2021)."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from paceline.federated.algorithms.base import Average, Tensors, register
from paceline.federated.algorithms.fedavg import FedAvg


@register
@dataclass(frozen=True)
class FedAdam(FedAvg):
    """Adam on the server. Unlike `torch.optim.Adam`, it has no bias correction, and `v` starts at `tau` squared."""

    kind: ClassVar[str] = "fedadam"
    lr: float = 0.01
    beta1: float = 0.9
    beta2: float = 0.99
    tau: float = 0.001

    def __post_init__(self) -> None:
        super().__post_init__()
        self.require("beta1", 0 <= self.beta1 < 1, "at least 0 and less than 1")
        self.require("beta2", 0 <= self.beta2 < 1, "at least 0 and less than 1")
        self.require("tau", self.tau > 0, "a positive number")

    def step(self, average: Average, state: Tensors) -> Tensors:
        change = {}
        for name, delta in average.delta.items():
            m = state[f"m/{name}"] = (1 - self.beta1) * delta + self.beta1 * state.get(f"m/{name}", 0.0)
            v = state[f"v/{name}"] = self.second_moment(state.get(f"v/{name}", self.tau**2), delta.square())
            change[name] = self.lr * m / (v.sqrt() + self.tau)
        return change

    def second_moment(self, v: Tensor | float, squared: Tensor) -> Tensor:
        return (1 - self.beta2) * squared + self.beta2 * v
