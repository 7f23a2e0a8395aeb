"""Observe whether a library's loop accumulates gradients, which decides how its micro-batches are weighted."""

from typing import Any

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
        self._steps = state["steps"]
        self._is_detected = state["detected"]
        self._stepped_in_batch = state["stepped"]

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
