"""The planner's input, and its assumptions about the training library."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal

from paceline.costs import memory
from paceline.costs.hardware import DTYPES, Device
from paceline.costs.units import choice
from paceline.errors import JobError
from paceline.plan.estimate.cluster import Cluster
from paceline.plan.models.description import Description, Layer

Attention = Literal["plain", "flash", "flash-2", "flash-3"]


@dataclass(frozen=True)
class Practice:
    """The kernels and overlap that a training library provides.

    Attributes:
        attention: The attention kernel; "plain" materializes all scores.
        data_overlap, tensor_overlap: Whether that communication overlaps with compute.
        accumulates: Whether gradients are accumulated in 32 bits.
        gathers: ZeRO-3 weight all-gathers per micro-batch with recomputation; without it there are two.
        flat: Whether collectives use only one network card per host.
        fused_loss: Whether cross-entropy works in place, without a 32-bit copy of the logits.
    """

    library: str = "Megatron-Core of 2024"
    attention: Attention = "flash-2"
    data_overlap: bool = True
    tensor_overlap: bool = True
    accumulates: bool = True
    gathers: int = 2
    flat: bool = False
    fused_loss: bool = True


PRACTICES = {
    "modern": Practice(),
    "megatron-2021": Practice(
        "Megatron-LM of 2021", "plain", data_overlap=False, tensor_overlap=False, fused_loss=False
    ),
    "fsdp": Practice("PyTorch's FSDP of 2023", "flash", tensor_overlap=False, accumulates=False),
    "deepspeed-2021": Practice(
        "DeepSpeed of 2021", "plain", tensor_overlap=False, accumulates=False, gathers=3, flat=True, fused_loss=False
    ),
}
"""The 2021 entries model the setups of Narayanan et al. 2021 (arXiv 2104.04473) and Korthikanti et al. 2022."""


def practice(name: str) -> Practice:
    """Look up a library profile. Raises JobError for an unknown name.

    >>> practice("fsdp").attention
    'flash'
    """
    return PRACTICES[choice("practice", name, PRACTICES)]


MAX_BATCH = 1_000_000_000
"""Bounded because the search enumerates the divisors of the batch size."""


@dataclass(frozen=True)
class Task:
    """A training workload to plan.

    Args:
        model: The result of `describe`.
        batch: The global batch size, in examples.
        cluster: The hardware.
        practice: Assumptions about the training library.
        optimizer: A key of `paceline.costs.memory.SLOTS`.
        precision: A key of `paceline.costs.memory.WIDTHS`.
        margin: The fraction of memory reserved for fragmentation.
        expert_load: The busiest device's expert tokens relative to the mean, or the capacity factor.
        is_for_train: Whether only strategies that `paceline train` runs are valid.

    Raises:
        JobError: A value is out of range.
    """

    model: Description
    batch: int
    cluster: Cluster
    practice: Practice = field(default_factory=Practice)
    optimizer: str = "AdamW"
    precision: memory.Precision = "mixed16"
    margin: float = 0.1
    expert_load: float = 1.0
    is_for_train: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "precision", choice("precision", self.precision, memory.WIDTHS))
        if not 1 <= self.batch <= MAX_BATCH:
            raise JobError(f"batch = {self.batch}", f"give 1 to {MAX_BATCH:,} examples a step")
        if not 0 <= self.margin < 1:
            raise JobError(f"margin = {self.margin}", "give a fraction of memory, from 0 to below 1")
        if not 1 <= self.expert_load < math.inf:
            raise JobError(f"expert_load = {self.expert_load}", "give the peak load relative to the mean: 1 or more")

    @cached_property
    def width(self) -> int:
        """Bytes per activation element."""
        return max(2, memory.WIDTHS[self.precision][0])

    @cached_property
    def states(self) -> tuple[int, int, int, int]:
        """Bytes per parameter for the weight, gradient, master weight and optimizer state."""
        weight, gradient, master = memory.WIDTHS[self.precision]
        summed = max(4, gradient) if self.practice.accumulates else gradient
        return weight, summed, master, memory.slots(self.optimizer) * (master or weight)

    def splits_sequence(self, tensor: int) -> bool:
        """Return whether this tensor degree comes with sequence parallelism, which `paceline train` lacks."""
        shape = self.model.shape
        return tensor > 1 and shape is not None and shape.sequence % tensor == 0 and not self.is_for_train

    def steps(self, tokens: float) -> float:
        """Return the number of steps needed to train on `tokens` tokens."""
        return tokens / self.model.tokens / self.batch

    def kept_bytes(self, layers: Iterable[Layer]) -> float:
        """Return these layers' saved activations per example, in the task's precision."""
        return sum(layer.kept_bytes * layer.repeated for layer in layers) * self.width / self.model.width

    @cached_property
    def dtype(self) -> str:
        """The matmul dtype. Devices without bfloat16 use float16."""
        return matmul_dtype(self.cluster.device, self.precision)


def matmul_dtype(device: Device, precision: str) -> str:
    dtype = DTYPES.get(precision, "bfloat16")
    known = {*device.peak_flops, *device.matmul_flops}
    return "float16" if dtype == "bfloat16" and dtype not in known and "float16" in known else dtype
