"""FedProx (Li et al. 2020)."""

from dataclasses import dataclass
from typing import ClassVar

from torch.optim import Optimizer

from paceline.federated.algorithms.base import Algorithm, LocalRound, register


@register
@dataclass(frozen=True)
class FedProx(Algorithm):
    """Clients add `mu / 2` times the squared distance from the global weights to their loss."""

    kind: ClassVar[str] = "fedprox"
    mu: float = 0.01

    def __post_init__(self) -> None:
        self.require("mu", self.mu >= 0, "0 or more")

    def before_step(self, local: LocalRound, optimizer: Optimizer) -> None:
        for name, gradient in local.gradients(optimizer):
            if name not in local.scratch:
                local.scratch[name] = local.start[name].to(gradient)
            gradient.add_(local.parameters[name].detach() - local.scratch[name], alpha=self.mu)
