"""FedYogi (Reddi et al. 2021)."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from paceline.federated.algorithms.base import register
from paceline.federated.algorithms.fedadam import FedAdam


@register
@dataclass(frozen=True)
class FedYogi(FedAdam):
    """FedAdam with an additive second moment, which shrinks more slowly when the deltas become small."""

    kind: ClassVar[str] = "fedyogi"

    def second_moment(self, v: Tensor | float, squared: Tensor) -> Tensor:
        return (1 - self.beta2) * squared * (squared - v).sign() + v
