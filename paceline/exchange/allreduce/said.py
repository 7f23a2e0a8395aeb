"""What each member of a group says of its contribution, told to all of them by a sum in which each fills a row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from paceline.exchange.allreduce.group import Group
from paceline.state.tensors import Bytes


class Said(NamedTuple):
    """Numbers that float64 holds exactly. The last ones are digests, 0 where there is nothing to compare."""

    weight: float = 0.0
    step: float = 0.0
    """How many this worker has made."""
    again: float = 0.0
    """What has left is not what it should be: all send their gradients again."""
    max_norm: float = 0.0
    max_value: float = 0.0
    is_late: float = 0.0
    """This worker has joined when others were in the middle, and made no step yet."""
    changed: float = -1.0
    """The last of its steps before which its script changed something that no other had."""
    edits: float = 0.0
    """Of the values and the optimizer's state, where the script has changed any."""
    settings: float = 0.0
    """Of the optimizer's hyperparameters."""
    counts: float = 0.0
    """Of the buffers that are no averages."""
    co_clipped: float = 0.0
    """Of the list of other gradients that count towards the clipping norm."""


TAKEN_OVER = 1.0
"""In place of a digest: what another member has changed."""


def digest(parts: Iterable[Bytes]) -> float:
    """A hash of bytes, which float64 holds exactly; never 0 or `TAKEN_OVER`."""
    hashed = xxhash.xxh3_64()
    for part in parts:
        hashed.update(part)
    return float(int.from_bytes(hashed.digest()[:6], "little") + 2)


class Board:
    """Where the members of a group write: a row each, and `marks`, which are added up."""

    def __init__(self, group: Group, marks: int) -> None:
        self._group = group
        self._marks = marks
        self._memory = group.empty(group.size * len(Said._fields) + marks, torch.float64)

    def write(self, said: Said, marks: Sequence[float]) -> None:
        """Begin to tell the others. Raises Broken."""
        width = len(Said._fields)
        start = self._group.rank * width
        self._memory.zero_()
        self._memory[start : start + width] = torch.tensor(said, dtype=torch.float64)
        if marks:
            self._memory[-self._marks :] = torch.tensor(marks, dtype=torch.float64)
        self._group.begin(self._memory)

    def read(self) -> tuple[list[Said], list[float]]:
        """What all have said, by rank, and the sums of their marks, once the group has finished."""
        width = len(Said._fields)
        values: list[float] = self._memory.tolist()
        rows = [Said(*values[rank * width : (rank + 1) * width]) for rank in range(self._group.size)]
        return rows, values[self._group.size * width :]


def differ(rows: Sequence[Said], name: str) -> bool:
    """Whether the members say different things of this name."""
    return len({getattr(row, name) for row in rows}) > 1


def furthest(rows: Sequence[Said]) -> int:
    """The contributor that has made most steps, the first of several; what all must have alike is taken from it."""
    contributors = [rank for rank, row in enumerate(rows) if row.weight > 0]
    return max(contributors, key=lambda rank: (rows[rank].step, -rank))


def weights(rows: Sequence[Said]) -> float:
    return sum(row.weight for row in rows)


def memory_of(bytes_: Bytes, device: torch.device) -> Tensor:
    """Bytes as a tensor of their own."""
    if not len(bytes_):
        return torch.empty(0, dtype=torch.uint8, device=device)
    return torch.frombuffer(bytearray(bytes_), dtype=torch.uint8).to(device)
