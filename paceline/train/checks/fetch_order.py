"""Warn about a loop that begins a step before it draws a batch, because it cannot be resumed exactly."""

from collections.abc import Callable
from typing import Any

from torch import Tensor

from paceline.utils.torch_private import next_sequence_number, sequence_number_of

CHECKED_STEPS = 10

MIN_OCCURRENCES = 2
"""One is no pattern: a script may compute an initial state before each epoch."""

LATE_FETCH = (
    "the loop starts the forward or backward pass of a step before it draws from the prepared loader, so a resumed "
    "worker may skip a batch",
    "draw before the forward pass, or after optimizer.step()",
)


def _next_node_number() -> int:
    """Return the number that autograd will give to the next operation of this thread."""
    return int(next_sequence_number())


def _has_node_in(loss: Tensor, numbers: range) -> bool:
    stack: list[Any] = [loss.grad_fn]
    seen = {None}
    while stack:
        if (node := stack.pop()) not in seen:
            if sequence_number_of(node) in numbers:
                return True
            seen.add(node)
            stack += [following for following, _ in node.next_functions]
    return False


class FetchOrderCheck:
    """Looks for a backward pass, or a part of a later loss, between a step and the next batch."""

    def __init__(self, report: Callable[[str, str], None]) -> None:
        self.is_active = False
        self._report = report
        self._steps = self._occurrences = 0
        self._after_step: int | None = None
        """The next node's number after the last step, until a batch is drawn."""
        self._before_batch = range(0)
        """The nodes that were created between that step and that batch."""
        self._is_late = False

    def on_step(self) -> None:
        self._steps += 1
        self.is_active &= self._steps <= CHECKED_STEPS
        self._after_step = _next_node_number()
        self._before_batch = range(0)
        self._is_late = False

    def on_batch(self, _: Any) -> None:
        if self.is_active and self._after_step is not None:
            if self._is_late:
                self._count()
            else:
                self._before_batch = range(self._after_step, _next_node_number())
        self._after_step = None

    def before_backward(self, loss: Any) -> None:
        self._is_late = self._after_step is not None
        numbers = self._before_batch
        self._before_batch = range(0)
        if numbers and isinstance(loss, Tensor) and _has_node_in(loss, numbers):
            self._count()

    def _count(self) -> None:
        self._occurrences += 1
        if self._occurrences == MIN_OCCURRENCES:
            self._report(*LATE_FETCH)
