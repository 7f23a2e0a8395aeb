"""Compare the digests of weights that should be equal."""

import math
from collections.abc import Sequence
from typing import Any

from paceline.errors import ModelError, OptimizerError
from paceline.model.spec import FROZEN, TensorSpec
from paceline.protocol import messages as m
from paceline.protocol.agreement.mismatch import Difference

ROUNDING = 0.01
"""Different hardware may move the norms of two replicas apart by this share, even in 16 bits."""
PENDING = 16
"""The number of checks for which slower workers can still be compared."""

HIDDEN_WRITE = (
    "probably one worker changed it through NumPy, or a .data from before prepare(). Change it in place under "
    "torch.no_grad()"
)
OTHER_STEP = (
    "probably the optimizer's step depends on the worker, or one made a hidden edit. Edit between steps, under "
    "torch.no_grad()"
)


def differing(one: m.WeightSample, other: m.WeightSample) -> list[int]:
    """Return the indices of the tensors that both samples cover, and that differ by more than rounding."""
    if one.hardware != other.hardware:
        norms = enumerate(zip(one.norms, other.norms, strict=False))
        return [i for i, (a, b) in norms if a and b and not math.isclose(a, b, rel_tol=ROUNDING)]
    found: set[int] = set()
    for ours, theirs in ((one.sampled, other.sampled), (one.whole, other.whole)):
        if ours != theirs:
            found.update(i for i, (a, b) in enumerate(zip(ours, theirs, strict=False)) if a and b and a != b)
    return sorted(found)


def listed(names: Sequence[str]) -> str:
    """
    >>> listed(["a"]), listed(["a", "b", "c"])
    ('a', 'a (and 2 more)')
    """
    return names[0] + (f" (and {len(names) - 1} more)" if names[1:] else "")


class WeightComparison:
    """Compares each worker's sample with the first one of the same check. Each tensor is reported once."""

    def __init__(self) -> None:
        self._first: dict[tuple[Any, ...], tuple[int, m.WeightSample]] = {}
        self._reported: set[int] = set()
        self._has_reported_steps = False

    def add(
        self, rank: int, step: int, sample: m.WeightSample, edits: int, tensors: Sequence[TensorSpec]
    ) -> list[Difference]:
        """Record the sample that a worker took at its `step`, when its model had received so many `edits`."""
        first, reference = self._first.setdefault((sample.number, sample.versions, edits), (rank, sample))
        if len(self._first) > PENDING:
            del self._first[next(iter(self._first))]
        if first == rank:
            return []
        found = []
        ranks = (min(first, rank), max(first, rank))
        between = f"between workers {ranks[0]} and {ranks[1]} at step {step}"
        if sample.optimizer_steps != reference.optimizer_steps and not self._has_reported_steps:
            self._has_reported_steps = True
            counts = {first: reference.optimizer_steps, rank: sample.optimizer_steps}
            what = f"the optimizer's step count differs {between}: {counts[ranks[0]]:g} and {counts[ranks[1]]:g}"
            fix = "probably one worker changed the state, or stepped the optimizer, through an unprepared reference"
            found.append(Difference(OptimizerError(what, fix), ranks))
        if new := [i for i in differing(reference, sample) if i not in self._reported and i < len(tensors)]:
            self._reported.update(new)
            is_frozen = tensors[new[0]].group == FROZEN
            what = f"{'frozen ' * is_frozen}parameter {listed([tensors[i].name for i in new])} differs {between}"
            fix = OTHER_STEP if sample.hardware and not is_frozen else HIDDEN_WRITE
            found.append(Difference(ModelError(what, fix), ranks))
        return found
