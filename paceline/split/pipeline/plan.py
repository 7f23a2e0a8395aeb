"""What the trial passes have found out about one kind of call: its unit calls, and the stages that they form."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.errors import ModelError
from paceline.model import trees
from paceline.model.trees import Placeholder
from paceline.split.sharing.dataflow import WITHOUT_STAGES
from paceline.split.sharing.placement import Unit

WHOLE_BATCHES = f"set parallel.micro_batches = 1, or {WITHOUT_STAGES}"


class StageFinished(Exception):
    """Leaves the model's forward pass after a stage's last unit."""


@dataclass
class Call:
    """One call of a unit. The dicts are keyed by position among the leaves of its output."""

    unit: Unit
    last_readers: dict[int, int] = field(default_factory=dict)
    """The index of the last call that depends on each leaf through outer code alone."""
    batch_dims: dict[int, int] = field(default_factory=dict)
    """The dimension that grows with the batch, for the leaves that have one."""
    is_mutated: bool = False
    """Whether later code changes the output in place."""
    collected: frozenset[str] = frozenset()
    """The kinds of outputs that a Transformers model collects meanwhile."""

    def prune(self, output: Any, reader: int) -> Any:
        """Replace the activations that no call from `reader` on needs by placeholders."""
        leaves = trees.leaves(output)
        for index, leaf in enumerate(leaves):
            if isinstance(leaf, Tensor) and leaf.is_floating_point() and self.last_readers.get(index, -1) < reader:
                leaves[index] = Placeholder(leaf.shape, leaf.dtype)
        return trees.with_leaves(output, leaves)

    def join(self, outputs: Sequence[Any]) -> Any:
        """Return the output for the whole batch, given those of its micro-batches."""
        if len(outputs) == 1:
            return outputs[0]
        columns = enumerate(zip(*map(trees.leaves, outputs), strict=True))
        return trees.with_leaves(outputs[0], [self._join_leaf(parts, self.batch_dims.get(i)) for i, parts in columns])

    def _join_leaf(self, parts: Sequence[Any], dim: int | None) -> Any:
        first = parts[0]
        if isinstance(first, Placeholder):
            shape = list(first.shape)
            if dim is not None:
                shape[dim] = sum(part.shape[dim] for part in parts)
            return Placeholder(shape, first.dtype)
        if dim is not None:
            return torch.cat(tuple(parts), dim)
        if all(first.equal(part) if isinstance(first, Tensor) else first == part for part in parts):
            return first
        raise ModelError(
            f"{self.unit.name} returns a value without a batch dimension, such as an auxiliary loss, and it differs "
            "between micro-batches",
            f"return one value per example, or {WHOLE_BATCHES}",
        )


class Stage(NamedTuple):
    """The calls from `start` up to `end`, which run on one rank."""

    rank: int
    start: int
    end: int
    cost: float


class Flaw(NamedTuple):
    """A side effect of a forward pass that a pipeline does not have as one process does.

    Attributes:
        is_within_stage: Whether it stays inside one stage, which gets it right without micro-batches.
    """

    cause: str
    fix: str
    is_within_stage: bool = False


@dataclass
class Plan:
    """How to pipeline one way of calling the model."""

    calls: list[Call]
    batched: list[int]
    """The leaves of the input that are divided into micro-batches."""
    is_random: bool
    is_repeatable: bool = True
    """Whether constants can replace its random draws, so that passes over different rows can be compared."""
    has_self_contained_end: bool = False
    """Whether the code after the last unit only computes the returned value, so that one rank alone can run it."""
    changed_buffers: tuple[str, ...] = ()
    flaw: Flaw | None = None
    has_run: bool = field(default=False, compare=False)
    """Whether a real pass has followed the trials."""

    def stages(self) -> list[Stage]:
        stages: list[Stage] = []
        for index, call in enumerate(self.calls):
            if stages and call.unit.rank in (None, stages[-1].rank):
                stages[-1] = stages[-1]._replace(end=index + 1, cost=stages[-1].cost + call.unit.cost)
            else:
                stages.append(Stage(call.unit.rank or 0, index, index + 1, call.unit.cost))
        return stages
