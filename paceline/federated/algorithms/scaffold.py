"""SCAFFOLD (Karimireddy et al. 2020)."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from paceline.federated.algorithms.base import Average, LocalRound, Tensors, register
from paceline.federated.algorithms.fedavg import FedAvg

RESETS = ".resets"
"""The state key that counts resets of the variates. No parameter name starts with a dot."""


@register
@dataclass(frozen=True)
class Scaffold(FedAvg):
    """Control variates correct each local gradient for the client's drift.

    A client's variate is the mean of its uncorrected gradients in its last round. For plain SGD that equals the
    paper's option II, and it stays a gradient under momentum, Adam and learning rate schedules. The server keeps the
    sum of all variates, so that their mean remains exact when clients are added.
    """

    kind: ClassVar[str] = "scaffold"
    uniform: ClassVar[bool] = True

    def before_step(self, local: LocalRound, optimizer: Optimizer) -> None:
        scratch = local.scratch
        for name, gradient in local.gradients(optimizer):
            if name not in scratch:
                scratch[name] = _zeros(gradient)
                scratch[f"steps/{name}"] = torch.zeros((), device="cpu")
                mean = local.received.get(name, torch.zeros((), device="cpu"))
                if gradient.is_complex() and name in local.received:
                    mean = torch.view_as_complex(mean.clone())
                scratch[f"correction/{name}"] = (mean - _variate(local, name)).to(gradient)
            scratch[name] += gradient
            scratch[f"steps/{name}"] += 1
            gradient += scratch[f"correction/{name}"]

    def finish(self, local: LocalRound, delta: Tensors) -> Tensors:
        changes = {}
        for name in local.parameters:
            old = new = _variate(local, name)
            if name in local.scratch:
                new = local.scratch[name].cpu() / local.scratch[f"steps/{name}"]
            local.state[name] = new
            changes[name] = new - old
        if RESETS in local.received:
            local.state[RESETS] = local.received[RESETS].clone()
        return changes

    def extras_like(self, parameters: Tensors) -> Tensors:
        return parameters

    def broadcast(self, state: Tensors, population: int) -> Tensors:
        return {name: total if name == RESETS else (total / population).float() for name, total in state.items()}

    def step(self, average: Average, state: Tensors) -> Tensors:
        for name, change in average.extras.items():
            state[name] = change * average.clients + state.get(name, 0.0)
        return super().step(average, state)

    def on_revoke(self, state: Tensors) -> None:
        # The sum would pull toward the revoked client's optimum forever, and the server cannot subtract its share.
        resets = int(state.get(RESETS, 0)) + 1
        state.clear()
        state[RESETS] = torch.tensor(resets, device="cpu")


def _variate(local: LocalRound, name: str) -> Tensor:
    is_current = int(local.state.get(RESETS, 0)) == int(local.received.get(RESETS, 0))
    return local.state[name] if is_current and name in local.state else _zeros(local.start[name])


def _zeros(like: Tensor) -> Tensor:
    return torch.zeros_like(like, dtype=torch.promote_types(like.dtype, torch.float32))
