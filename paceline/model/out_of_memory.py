"""Recognize that a device has run out of memory, explain that, and test how much it can still allocate."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from paceline.errors import PacelineError, TooFewMachines, TrainError, WayTooLarge
from paceline.model.free_memory import within_rlimits

if TYPE_CHECKING:  # A server that only coordinates does not import PyTorch.
    import torch

MESSAGES = re.compile(
    r"MemoryError|out of memory|can't allocate memory|not enough memory|Cannot allocate memory|bad_alloc|ALLOC_FAILED"
)

REMEDIES = ("add a machine", "train fewer weights, as with LoRA", "free memory, or raise `join --memory`")

MAX_RESTARTS = 2
"""A run starts again with a smaller way at most so often."""

FIX = (
    "use shorter rows, or smaller batches and `accumulate`; or set recompute = true; or lower `join --memory`, so that "
    "the machines leave more room; or add a machine"
)

BEFORE_SPLIT_FIX = (
    "leave the model that you train on the CPU: remove its .to(device), .cuda() or device_map, because paceline "
    "moves each machine's part. Before training, call it only under torch.no_grad()"
)

PIECES = 64
"""A test allocation has so many parts, which a fragmented cache can serve as it serves a pass."""


@dataclass
class MemoryFailures:
    """What a machine knows for the moment at which it runs out of memory.

    Attributes:
        restarts: How often the run has started again for that reason.
        has_smaller_way: Returns whether a restart would lose no more than a step, and find a way that needs less.
        detail: A likely cause, if one is known.
        has_begun_split: Whether paceline has taken over the model. Before that, the script itself fills the device.
        may_grow: Whether the worker has fewer machines than its range allows.
    """

    restarts: int = 0
    has_smaller_way: Callable[[], bool] = lambda: False
    detail: str = ""
    has_begun_split: bool = False
    may_grow: bool = False

    def explain(self, error: BaseException, machine: int, step: int, may_restart: bool) -> PacelineError:
        """Return the run's error for a failed allocation."""
        cause = error.what if isinstance(error, PacelineError) else f"{type(error).__name__}: {error}"
        if not self.has_begun_split and type(error).__name__ == "OutOfMemoryError":
            what = f"machine {machine} ran out of memory before the model was split ({cause})"
            return TrainError(what, BEFORE_SPLIT_FIX)
        what = "; ".join(filter(None, [f"machine {machine} ran out of memory in step {step}", self.detail]))
        if may_restart and self.restarts < MAX_RESTARTS and self.has_smaller_way():
            return WayTooLarge(f"{what}, so the machines need a smaller way", FIX)
        kind = TooFewMachines if self.may_grow else TrainError
        return kind(f"{what} ({cause})", FIX)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation has failed. It reads the text, which is all that another machine's error has.

    >>> is_out_of_memory(MemoryError()), is_out_of_memory(RuntimeError("DefaultCPUAllocator: can't allocate memory"))
    (True, True)
    """
    import torch

    return isinstance(error, MemoryError | torch.OutOfMemoryError) or bool(MESSAGES.search(str(error)))


def missing_bytes(nbytes: float, device: torch.device) -> float:
    """Return the part of a further allocation that a hard limit would refuse. On an accelerator, try it."""
    import torch

    if device.type == "cpu":  # Using up the host's memory would make the links' thread fail.
        return max([0.0, *(nbytes - free for free in within_rlimits())])
    pieces: list[torch.Tensor] = []
    try:
        while len(pieces) < PIECES and nbytes > 0:
            pieces.append(torch.empty(int(nbytes / PIECES), dtype=torch.uint8, device=device))
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        return nbytes * (1 - len(pieces) / PIECES)
    return 0.0
