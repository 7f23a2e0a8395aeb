"""Read from autograd's graph how a loss reduces its examples, and warn if the workers' average is not that loss."""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

from torch import Tensor, optim

from paceline.train.checks.local_gradients import Report
from paceline.utils.torch_private import saved_argument, saves_argument

ARITHMETIC = ("AddBackward", "SubBackward", "MulBackward", "DivBackward", "ToCopyBackward", "CloneBackward")
MEAN = 1
SUM = 2
"""ATen's codes for `reduction`."""

SCALE_INVARIANT = (optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RMSprop, optim.Adagrad)
MAX_EPS = 1e-6

CHECKED_ON_CPU = 100
CHECKED_ON_DEVICE = 10
"""How many backward passes are read. Reading a divisor on a GPU stalls the host."""

SUMMED = (
    'the loss has reduction="sum", but gradients are averaged over the workers, which makes them too small',
    "divide the loss by the batch's length. With SGD, multiply the learning rate by the global batch size",
)
WEIGHTED = (
    "the cross-entropy has class weights or ignored targets, so the workers' average is not one process's mean",
    "give worker.weight() each batch's divisor: its number of targets, or class_weights[labels].sum()",
)


class Term(NamedTuple):
    """A summand of a loss. `factor` is what it was multiplied by, or None if it was divided or that is no constant."""

    node: Any
    factor: float | None


def _terms(loss: Tensor, reads_factors: bool) -> Iterator[Term]:
    pending = [Term(loss.grad_fn, 1.0 if reads_factors else None)]
    visited = set()
    while pending:
        node, factor = term = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        if not node.name().startswith(ARITHMETIC):
            yield term
            continue
        parents = [parent for parent, _ in node.next_functions]
        if factor is not None and node.name().startswith(("MulBackward", "DivBackward")):
            factor = _scaled(factor, node, parents)
        pending += [Term(parent, factor) for parent in parents]


def _scaled(factor: float, node: Any, parents: list[Any]) -> float | None:
    if len(parents) > 1 and all(parents):
        return None
    constant = float(saved_argument(node, "other") if parents[0] else saved_argument(node, "self"))
    return factor * constant if node.name().startswith("Mul") or constant == 1 else None


def _is_mean_cross_entropy(node: Any) -> bool:
    return saves_argument(node, "total_weight") and saved_argument(node, "reduction") == MEAN


def count_targets(loss: Tensor) -> float | None:
    """Return the divisor of the mean cross-entropy terms in `loss`, or None if they have no common one.

    Counting labels would need to know whether the model shifts them, which index it ignores, and whether classes have
    weights. The divisor that autograd saves for the backward pass includes all three.

    >>> import torch
    >>> logits, labels = torch.zeros(3, 2, requires_grad=True), torch.tensor([0, 1, -100])
    >>> count_targets(torch.nn.functional.cross_entropy(logits, labels, label_smoothing=0.1) / 4)
    2.0
    >>> count_targets(torch.nn.functional.cross_entropy(logits, labels, reduction="sum"))
    """
    divisors = {
        float(saved_argument(node, "total_weight")) for node, _ in _terms(loss, False) if _is_mean_cross_entropy(node)
    }
    return divisors.pop() if len(divisors) == 1 else None


def is_scale_invariant(optimizer: optim.Optimizer) -> bool:
    """Return whether a constant factor on all gradients leaves the steps as they are, apart from a small `eps`."""
    return type(optimizer) in SCALE_INVARIANT and not any(
        group["eps"] > MAX_EPS
        or group.get("initial_accumulator_value")
        or (group["weight_decay"] and not _is_decoupled(optimizer, group))
        for group in optimizer.param_groups
    )


def _is_decoupled(optimizer: optim.Optimizer, group: dict[str, Any]) -> bool:
    return isinstance(optimizer, optim.AdamW) or bool(group.get("decoupled_weight_decay"))


class ReductionCheck:
    """Warns about a summed loss, and about a weighted mean whose weight the script has not stated."""

    def __init__(self, is_active: bool, report: Report) -> None:
        self._is_active = is_active
        self._report = report
        self._passes = 0
        self._summed: set[float] = set()
        self._other_rows: set[int] = set()
        """For each other term, the rows that it sums, or 0 if it is no plain sum."""
        self._first_examples = self._most_examples = 0.0
        self._is_weighted = False
        self._first_shares: dict[int, float] = {}
        """Each term's first divisor per target. If it stays, as for shifted labels without padding, all is well."""

    def before_backward(self, loss: Any) -> None:
        if not (self._is_active and isinstance(loss, Tensor) and loss.numel() == 1):
            return
        self._passes += 1
        self._is_active = self._passes < (CHECKED_ON_CPU if loss.is_cpu else CHECKED_ON_DEVICE)
        for index, (node, factor) in enumerate(_terms(loss, True)):
            if _is_mean_cross_entropy(node):
                share = float(saved_argument(node, "total_weight")) / max(1, saved_argument(node, "target").numel())
                self._is_weighted |= not math.isclose(share, self._first_shares.setdefault(index, share), rel_tol=1e-3)
            if factor and saves_argument(node, "reduction") and saved_argument(node, "reduction") == SUM:
                self._summed.add(abs(factor))
            else:
                is_sum = factor and node.name() == "SumBackward0" and saved_argument(node, "self_sym_sizes")
                self._other_rows.add(saved_argument(node, "self_sym_sizes")[0] if is_sum else 0)

    @property
    def has_sums(self) -> bool:
        """Whether the current step has a loss with `reduction="sum"`."""
        return bool(self._summed)

    def is_usual_size(self, examples: float) -> bool:
        """Return whether a step has as many examples as the first one."""
        return self._first_examples in (0, examples)

    def on_step(self, examples: float, needs_weight: bool, ignores_scale: bool = False) -> None:
        """Warn now that the script has had its chance to state a weight.

        Args:
            examples: Those of one data rank.
            needs_weight: Whether the script has stated no weight.
            ignores_scale: Whether a loss that consists only of sums over the batch gives one process's step.
        """
        self._first_examples = self._first_examples or examples
        self._most_examples = max(self._most_examples, examples)
        if self._is_weighted and needs_weight:
            self._report(*WEIGHTED)
        is_mean = all(factor < 1 and _is_whole(1 / (factor * examples)) for factor in self._summed if examples)
        is_mean |= examples == 1 < self._most_examples  # Dividing by a short batch's length of 1 leaves a sum.
        if not (is_mean or (ignores_scale and self._other_rows <= {examples})):
            self._report(*SUMMED)
        self._summed = set()
        self._other_rows = set()
        self._is_weighted = False


def _is_whole(number: float) -> bool:
    return round(number) >= 1 and abs(number - round(number)) < 1e-3 * number
