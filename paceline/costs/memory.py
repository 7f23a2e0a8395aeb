"""Memory of the model's states: weights, gradients, master weights and optimizer states, whole or sharded."""

from dataclasses import dataclass
from typing import Literal

from paceline.costs.units import Bytes, Count, Number, Share, checked
from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical

Precision = Literal["fp32", "tf32", "mixed16", "fp16", "bf16", "fp64"]

WIDTHS: dict[str, tuple[int, int, int]] = {
    "fp64": (8, 8, 0),
    "fp32": (4, 4, 0),
    "tf32": (4, 4, 0),
    "mixed16": (2, 2, 4),
    "fp16": (2, 2, 0),
    "bf16": (2, 2, 0),
}
"""Bytes per parameter of (weight, gradient, master weight). Only `mixed16` keeps 32-bit master weights."""

SLOTS: dict[str, int] = {
    "SGD": 0,
    "SGD+momentum": 1,
    "Adam": 2,
    "AdamW": 2,
    "Adam+amsgrad": 3,
    "AdamW+amsgrad": 3,
    "NAdam": 2,
    "RAdam": 2,
    "Adamax": 2,
    "Adagrad": 1,
    "Adadelta": 2,
    "RMSprop": 1,
    "RMSprop+momentum": 2,
    "RMSprop+centered": 2,
    "RMSprop+momentum+centered": 3,
    "Rprop": 2,
    "ASGD": 1,
    "SparseAdam": 2,
    "Muon": 1,
    "Adafactor": 0,
    "LBFGS": 202,
}
"""State elements per parameter for each `torch.optim` class and option. Scalars and Adafactor's row and column factors
are ignored. LBFGS assumes a full history of 100 steps."""


@dataclass(frozen=True)
class States:
    """Bytes of each kind of state."""

    weights: Bytes
    gradients: Bytes
    master: Bytes
    optimizer: Bytes

    @property
    def total(self) -> Bytes:
        """The sum of all four sizes."""
        return Bytes(self.weights + self.gradients + self.master + self.optimizer)


@checked
def weights(parameters: Count, bytes_per_parameter: Number) -> Bytes:
    """Memory of the weights alone.

    >>> weights("7B", 2)
    Bytes('14 GB')
    """
    return Bytes(parameters * bytes_per_parameter)


def slots(optimizer: str) -> int:
    """State elements for each element of a parameter. Raises JobError for an optimizer that is not in SLOTS.

    >>> slots("AdamW"), slots("SGD+momentum")
    (2, 1)
    """
    optimizer = optimizer if optimizer in SLOTS else canonical(optimizer, SLOTS, {"sgd-momentum": "SGD+momentum"})
    if optimizer not in SLOTS:
        raise JobError(f"optimizer {optimizer!r} is not known", nearest(optimizer, list(SLOTS)))
    return SLOTS[optimizer]


@checked
def states(parameters: Count, optimizer: str = "AdamW", precision: Precision = "mixed16") -> States:
    """Memory of the unsharded model state. Optimizer state has the dtype of the master weights, or else of the weights.
    Source: Rajbhandari et al. 2020, arXiv 1910.02054, section 3.1. Raises JobError for an unknown optimizer.

    >>> states("7.5B").total
    Bytes('120 GB')
    >>> states("1M", "SGD", "fp32").total
    Bytes('8 MB')
    """
    weight, gradient, master = WIDTHS[precision]
    state = slots(optimizer) * (master or weight)
    return States(*(Bytes(parameters * width) for width in (weight, gradient, master, state)))


@checked
def sharded(whole: States, ways: Count, stage: Count) -> States:
    """Per-device state under ZeRO over `ways` devices. Stage 1 shards optimizer state and master weights, stage 2 adds
    gradients, and stage 3 adds weights. Source: Rajbhandari et al. 2020, arXiv 1910.02054, figure 1. Raises JobError
    for a stage above 3.

    >>> [str(sharded(states("7.5B"), 64, stage).total) for stage in range(4)]
    ['120 GB', '31.41 GB', '16.64 GB', '1.875 GB']
    """
    if stage > 3:
        raise JobError(f"ZeRO stage {stage}", "give 0, 1, 2 or 3")
    if ways < 1:
        raise JobError(f"{ways} devices", "give 1 or more")
    return States(
        Bytes(whole.weights / (ways if stage >= 3 else 1)),
        Bytes(whole.gradients / (ways if stage >= 2 else 1)),
        Bytes(whole.master / (ways if stage >= 1 else 1)),
        Bytes(whole.optimizer / (ways if stage >= 1 else 1)),
    )


@checked
def per_server(state: Bytes, servers: Count) -> Bytes:
    """State per parameter server, with balanced shards.

    >>> per_server("112 GB", 4)
    Bytes('28 GB')
    """
    return Bytes(state / servers)


@checked
def with_margin(used: Bytes, margin: Share = Share(0.1)) -> Bytes:  # noqa: B008 - quantities do not change
    """Memory to reserve if fragmentation, workspaces and the context take `margin` of it: used / (1 − margin). Raises
    JobError for a margin of 100%.

    >>> with_margin("72 GB")
    Bytes('80 GB')
    """
    if margin >= 1:
        raise JobError("a margin of 100%", "give less than 100%")
    return Bytes(used / (1 - margin))
