"""Find out whether a DDP program has applied its last average, so that error feedback follows only applied steps."""

import threading
from collections import defaultdict
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from paceline.sums.residuals import Residuals, is_reset
from paceline.utils.torch_private import version_of


@dataclass(slots=True)
class Unapplied:
    """A parameter whose gradient has been averaged, and whose weights have not changed since.

    Attributes:
        version: Its version counter, which in-place operations raise.
        checksum: Finds the writes that the counter misses: those through `.data`, and those of custom kernels.
        passes: The number of averages that its gradient has accumulated.
    """

    version: int
    checksum: Tensor | None
    passes: int = 0


class StepWatcher:
    """Commits or rolls back a model's residuals, by what the program has done between two backward passes.

    A program may update its weights in any way, so this looks at the outcome, just before the next gradient arrives:

    - The weights have changed: the average was applied, and its residual is committed.
    - Only the gradient was reset: the average was discarded, and the residual of the last applied step returns.
    - Neither: the gradient accumulates, and the next average continues from the proposed residual.

    Any in-place operation counts as a change, so that the host need not wait for the device after a usual step.

    Args:
        residuals: The residuals, whose index is the `id` of their parameter.
    """

    def __init__(self, residuals: Residuals) -> None:
        self._residuals = residuals
        self._parameters: dict[int, Tensor] = {}
        self._hooks: list[RemovableHandle] = []
        self._unapplied: dict[int, Unapplied] = {}
        self._counted: set[int] = set()
        """The parameters whose last average was followed by a new version. They need no checksum."""
        self._has_new_average = False
        self._lock = threading.Lock()  # Each device has its own backward thread.

    def watch(self, parameter: Tensor) -> None:
        """Add a parameter of DDP's buckets, before its first compressed average. It may be frozen for now."""
        if id(parameter) in self._parameters:
            return
        self._parameters[id(parameter)] = parameter
        requires_grad = parameter.requires_grad
        self._hooks.append(parameter.requires_grad_().register_hook(self._before_gradient))
        parameter.requires_grad_(requires_grad)

    def after_average(self) -> None:
        """Note the weights of the parameters for which an average has proposed residuals."""
        for key in self._residuals.pending_indices:
            if key not in self._unapplied:
                parameter = self._parameters[key]
                checksum = None if key in self._counted else _checksum(parameter)
                self._unapplied[key] = Unapplied(version_of(parameter), checksum)
            self._unapplied[key].passes += 1
        self._has_new_average = True

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()

    def _before_gradient(self, _: Tensor) -> None:
        with self._lock:
            if self._has_new_average:
                self._has_new_average = False
                self._settle()

    def _settle(self) -> None:
        applied_by_passes = defaultdict[int, set[int]](set)
        discarded = set()
        counted = set()
        for key, unapplied in self._unapplied.items():
            parameter = self._parameters[key]
            if version_of(parameter) != unapplied.version:
                counted.add(key)
            if key in counted or _differs(parameter, unapplied.checksum):
                applied_by_passes[unapplied.passes].add(key)
            elif is_reset(parameter):
                discarded.add(key)

        for passes, applied in applied_by_passes.items():
            self._residuals.commit(applied, passes)
        self._residuals.roll_back(discarded)
        settled = discarded.union(*applied_by_passes.values())
        self._counted = (self._counted - settled) | counted
        self._unapplied = {key: each for key, each in self._unapplied.items() if key not in settled}


def _checksum(parameter: Tensor) -> Tensor | None:
    """Return a sum of the weights' bits on their device, or None for a subclass, which may not show its bits."""
    weights = parameter.detach()
    if type(weights) is not Tensor:
        return None
    return weights.flatten().view(torch.int16).sum(dtype=torch.int16)


def _differs(parameter: Tensor, checksum: Tensor | None) -> bool:
    return checksum is not None and bool(checksum != _checksum(parameter))
