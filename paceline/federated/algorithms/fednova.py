"""FedNova (Wang et al. 2020), with the normalization for plain local SGD."""

from dataclasses import dataclass
from typing import ClassVar

import torch

from paceline.federated.algorithms.base import Algorithm, Average, LocalRound, Tensors, register


@register
@dataclass(frozen=True)
class FedNova(Algorithm):
    """Clients send their delta per step, so that a client gains no influence by taking more steps."""

    kind: ClassVar[str] = "fednova"

    def finish(self, local: LocalRound, delta: Tensors) -> Tensors:
        delta.update({name: delta[name] / max(local.steps, 1) for name in local.parameters})
        return {"steps": torch.tensor(float(local.steps), device="cpu")}

    def extras_like(self, parameters: Tensors) -> Tensors:
        return {"steps": torch.zeros((), device="cpu")}

    def step(self, average: Average, state: Tensors) -> Tensors:
        return {name: average.extras["steps"] * delta for name, delta in average.delta.items()}
