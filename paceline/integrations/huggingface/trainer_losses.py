"""Follow a Trainer's losses: how they are normalized, and their mean over all workers."""

import inspect
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from paceline.errors import ScriptError
from paceline.model.trees import IGNORE_INDEX
from paceline.train.lockstep import Lockstep
from paceline.utils.torch_private import DisableTorchFunctionSubclass


class ObservedCount(Tensor):
    """`num_items_in_batch`, which notes whether a custom loss uses it. Many accept it, and ignore it."""

    was_used = False

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        cls.was_used = True
        with DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


def weighted_smoother(smoother: Any, lockstep: Lockstep) -> Any:
    """Make the label smoother of older Transformers versions state its weight. It averages over one batch's tokens."""
    if smoother is None or lockstep.world == 1 or "num_items_in_batch" in inspect.signature(smoother).parameters:
        return smoother

    def smooth(output: Any, labels: Tensor, shift_labels: bool = False) -> Any:
        if torch.is_grad_enabled():
            lockstep.worker.weight(int((labels[..., int(shift_labels) :] != IGNORE_INDEX).sum()))
        return smoother(output, labels, shift_labels=shift_labels)

    return smooth


class LossHistory:
    """Collect each step's loss and weight, so that the workers need to communicate only when a loss is logged."""

    def __init__(self, lockstep: Lockstep) -> None:
        self._lockstep = lockstep
        self._current: list[tuple[Tensor | float | Callable[[], Tensor], float]] = []
        self._unlogged: list[tuple[float, float]] = []
        self._means: list[float] = []

    @property
    def is_in_step(self) -> bool:
        """Whether a micro-batch has been added since the last step."""
        return bool(self._current)

    def add(self, loss: Tensor | float, weight: float) -> None:
        """Add a micro-batch to the current step."""
        self._current.append((loss, weight))

    def replace_last(self, read_loss: Callable[[], Tensor]) -> None:
        """Take the latest micro-batch's loss from another machine when the step ends."""
        _, weight = self._current.pop()
        self._current.append((read_loss if weight else 0.0, weight))

    def end_step(self) -> None:
        """Close the current step, and record its loss for the run's live display."""
        if not self._current:
            fix = "call self.accelerator.backward(loss), which weights the batch"
            raise ScriptError("training_step() did not use the accelerator for its backward pass", fix)
        loss = sum(float(each() if callable(each) else each) for each, _ in self._current)
        weight = sum(each for _, each in self._current)
        self._current = []
        is_valid = weight > 0 and math.isfinite(loss)
        self._unlogged.append((loss * weight, weight) if is_valid else (0.0, 0.0))
        if is_valid:
            self._lockstep.worker.log(loss=loss)

    def state_dict(self) -> dict[str, Any]:
        return {"unlogged": self._unlogged, "means": self._means}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._unlogged = state["unlogged"]
        self._means = state["means"]

    def recent_mean(self) -> float:
        """Return the mean loss of all workers over the steps since the last call."""
        lockstep = self._lockstep
        own = self._unlogged
        self._unlogged = []
        by_worker = {0: lockstep.loop.from_leader(own)} if lockstep.world == 1 else lockstep.gather("logging", own)
        totals = torch.tensor(list(by_worker.values()), dtype=torch.float64, device="cpu").sum(0).tolist()
        means = [loss / weight for loss, weight in totals if weight]
        self._means += means
        return sum(means) / len(means) if means else math.nan

    def overall_mean(self) -> float:
        """Return the mean loss of all workers over all steps."""
        self.recent_mean()
        return sum(self._means) / len(self._means) if self._means else math.nan
