"""Observe what a micro-batch's weight depends on: the divisor of its loss, and whether gradients accumulate."""

from __future__ import annotations

from typing import Any

from torch import Tensor

ARITHMETIC = ("AddBackward", "SubBackward", "MulBackward", "DivBackward", "ToCopyBackward", "CloneBackward")
MEAN = 1
"""ATen's code for `reduction="mean"`."""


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
    pending: list[Any] = [loss.grad_fn]
    visited, divisors = set(), set()
    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        if node.name().startswith(ARITHMETIC):
            pending += [parent for parent, _ in node.next_functions]
        elif hasattr(type(node), "_saved_total_weight") and node._saved_reduction == MEAN:
            divisors.add(float(node._saved_total_weight))
    return divisors.pop() if len(divisors) == 1 else None


PROBED_STEPS = 3
"""One step is not enough: a loop that steps when `index % n == 0` begins with a single backward pass."""


class AccumulationDetector:
    """Follow the order of batches, backward passes and optimizer steps, which is the same on all workers."""

    def __init__(self, optimizers: int) -> None:
        self._optimizers = optimizers
        self._steps = 0
        self._is_detected = False
        self._awaits_step = False
        self._stepped_in_batch = set(range(optimizers))

    @property
    def may_accumulate(self) -> bool:
        """Whether the script has accumulated, or has made too few steps to tell."""
        return self._is_detected or self._steps < PROBED_STEPS * self._optimizers

    @property
    def unstepped(self) -> set[int]:
        """The optimizers that may not have used the last batch's gradients."""
        return set(range(self._optimizers)) - (set() if self._awaits_step else self._stepped_in_batch)

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self._steps, "detected": self._is_detected, "stepped": set(self._stepped_in_batch)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self._is_detected, self._stepped_in_batch = state["steps"], state["detected"], state["stepped"]

    def on_batch(self) -> None:
        """Record a new batch. An optimizer that did not step in the last one may have kept its gradients."""
        self._is_detected |= len(self._stepped_in_batch) < self._optimizers
        self._stepped_in_batch.clear()

    def on_backward(self) -> None:
        """Record a backward pass."""
        self._is_detected |= self._awaits_step
        self._awaits_step = True

    def on_step(self, optimizer: int) -> None:
        """Record a step of the optimizer with this index."""
        self._steps += 1
        self._awaits_step = False
        self._stepped_in_batch.add(optimizer)
