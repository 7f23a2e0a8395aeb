"""Observe which backward passes reach an optimizer's parameters, and whether their gradients were reset or clipped."""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Protocol

from torch import Tensor, nn

from paceline.errors import ModelError
from paceline.model.tensor_bytes import on_gradient


class SparseArrivals(Protocol):
    """The gradient status of one optimizer's sparse tables."""

    @property
    def arrivals(self) -> int:
        """The number of gradients so far."""

    @property
    def has_gradients(self) -> bool:
        """Whether any gradient is waiting for a step."""


class ArrivalCounter:
    """Counts gradients. Parameter hooks reference only this object, so that models are freed after a run."""

    def __init__(self) -> None:
        self.value = 0
        self.by_parameter: Counter[int] = Counter()

    def add(self, parameter: Tensor) -> None:
        self.value += 1
        self.by_parameter[id(parameter)] += 1


class GradientTracker:
    """Observes the backward passes that reach one optimizer's parameters and sparse tables."""

    def __init__(self, parameters: Iterable[nn.Parameter], tables: SparseArrivals) -> None:
        self._parameters = list(parameters)[::-1]
        self._tables = tables
        self._arrivals = ArrivalCounter()
        self._seen = 0
        self._witness: tuple[Tensor, Tensor] | None = None
        self._clipped: tuple[int, tuple[Tensor, Tensor] | None] | None = None
        for parameter in self._parameters:
            on_gradient(parameter, self._arrivals.add)

    @property
    def exist(self) -> bool:
        """Whether there are gradients for the next step."""
        return self._find() is not None or self._tables.has_gradients

    def new_passes(self) -> int:
        """Return the number of backward passes that reached them since the last call."""
        before = self._seen
        self._seen = self._arrivals.value + self._tables.arrivals
        passes = max(self._arrivals.by_parameter.values(), default=self._seen - before)
        self._arrivals.by_parameter.clear()
        return passes

    @contextlib.contextmanager
    def as_one_pass(self) -> Iterator[None]:
        """Count the backward passes in this block as one, because they compute one batch."""
        counts = self._arrivals.by_parameter
        before = counts.copy()
        yield
        for key in counts:
            counts[key] = min(counts[key], before[key] + 1)

    def remember(self) -> None:
        """Remember one gradient for `were_reset`."""
        self._witness = self._find()

    def were_reset(self) -> bool:
        """Return whether the remembered gradient was set to None."""
        if self._witness is None:
            return False
        parameter, gradient = self._witness
        now = parameter.grad
        return now is not gradient and (now is None or not now.requires_grad)

    def mark_clipped(self) -> bool:
        """Record a clipping call, and return whether this step already had one."""
        before = self.check_clipped()
        self._clipped = self._arrivals.value, self._find()
        return before

    def check_clipped(self) -> bool:
        """Return whether the gradients were clipped. Raises ModelError if a backward pass added to them afterwards."""
        if self._clipped is None:
            return False
        arrivals, witness = self._clipped
        if witness is None or witness[0].grad is not witness[1]:
            return False
        if arrivals != self._arrivals.value:
            raise ModelError(
                "a backward pass added to gradients that were clipped for the same step",
                "clip once, after the last backward pass before optimizer.step()",
            )
        return True

    def forget(self) -> None:
        """Disregard the gradients so far."""
        self._witness = self._clipped = None
        self.new_passes()

    def _find(self) -> tuple[Tensor, Tensor] | None:
        return next(((p, p.grad) for p in self._parameters if p.grad is not None), None)
