"""Read from the autograd graph how many targets a cross-entropy loss was averaged over.

Counting labels would need to know whether the model shifts them, which index it ignores, and whether classes have
weights. The divisor that autograd saves for the backward pass includes all three.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

ARITHMETIC = ("AddBackward", "SubBackward", "MulBackward", "DivBackward", "ToCopyBackward", "CloneBackward")
MEAN = 1
"""ATen's code for `reduction="mean"`."""


def count_targets(loss: Tensor) -> float | None:
    """Return the divisor of the mean cross-entropy terms in `loss`, or None if they have no common one.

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
