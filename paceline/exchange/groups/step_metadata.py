"""All-gather each member's step metadata, as an all-reduce in which each member fills one row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from paceline.exchange.groups.base import Group
from paceline.model.tensor_bytes import Bytes


class StepMetadata(NamedTuple):
    """One member's row. Every field is exact in float64. A digest is 0 if there is nothing to compare."""

    weight: float = 0.0
    step: float = 0.0
    """The number of steps that this worker has made."""
    again: float = 0.0
    """Whether a sent gradient is out of date, so that all members must resend."""
    max_norm: float = 0.0
    max_value: float = 0.0
    is_late: float = 0.0
    """Whether this worker joined during training and has not stepped yet."""
    changed: float = -1.0
    """The step of this worker's last edit that did not repeat another worker's."""
    edits: float = 0.0
    """A digest of the script's edits to weights and optimizer state."""
    settings: float = 0.0
    """A digest of the optimizer's hyperparameters."""
    counts: float = 0.0
    """A digest of the buffers that are not averaged."""
    co_clipped: float = 0.0
    """A digest of the list of other gradients that count towards the clipping norm."""


ADOPTED = 1.0
"""Replaces the digest of a member that holds another member's edit."""


def digest(parts: Iterable[Bytes]) -> float:
    """Return a hash that is exact in float64, and never 0 or `ADOPTED`."""
    hashed = xxhash.xxh3_64()
    for part in parts:
        hashed.update(part)
    return float(int.from_bytes(hashed.digest()[:6], "little") + 2)


class MetadataGather:
    """The all-reduce buffer: one row for each member, followed by `marks` counters that are summed."""

    def __init__(self, group: Group, marks: int) -> None:
        self._group = group
        self._marks = marks
        self._memory = group.empty(group.size * len(StepMetadata._fields) + marks, torch.float64)

    def write(self, metadata: StepMetadata, marks: Sequence[float]) -> None:
        """Start the all-reduce. Raises GroupBroken."""
        width = len(StepMetadata._fields)
        start = self._group.rank * width
        self._memory.zero_()
        self._memory[start : start + width] = torch.tensor(metadata, dtype=torch.float64)
        if marks:
            self._memory[-self._marks :] = torch.tensor(marks, dtype=torch.float64)
        self._group.begin(self._memory)

    def read(self) -> tuple[list[StepMetadata], list[float]]:
        """Return the rows by rank and the summed marks. Call this after `Group.finish`."""
        width = len(StepMetadata._fields)
        values: list[float] = self._memory.tolist()
        rows = [StepMetadata(*values[rank * width : (rank + 1) * width]) for rank in range(self._group.size)]
        return rows, values[self._group.size * width :]


def differ(rows: Sequence[StepMetadata], name: str) -> bool:
    """Return whether the members disagree on a field."""
    return len({getattr(row, name) for row in rows}) > 1


def furthest(rows: Sequence[StepMetadata]) -> int:
    """Return the first contributor with the most steps. Its settings apply when members disagree."""
    contributors = [rank for rank, row in enumerate(rows) if row.weight > 0]
    return max(contributors, key=lambda rank: (rows[rank].step, -rank))


def total_weight(rows: Sequence[StepMetadata]) -> float:
    return sum(row.weight for row in rows)


def byte_tensor(bytes_: Bytes, device: torch.device) -> Tensor:
    """Copy bytes into a new tensor."""
    if not len(bytes_):
        return torch.empty(0, dtype=torch.uint8, device=device)
    return torch.frombuffer(bytearray(bytes_), dtype=torch.uint8).to(device)
