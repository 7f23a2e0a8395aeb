"""Warn about two data mistakes that would silently change the result: a bypassed loader, and unweighted padding."""

from collections import Counter
from typing import Any

from paceline.model import trees
from paceline.utils.log import notice

STEPS_WITHOUT_LOADER = 10
"""A script may warm up for fewer steps than this before it reads its loader."""

STEPS_AFTER_LOADER = 3
"""A script may make fewer steps than this after a pass over its loader, for example on its last micro-batches."""

SCANNED_ON_CPU = 1000
SCANNED_ON_DEVICE = 10
"""How many batches are searched for padding. Reading a tensor on a GPU stalls the host."""

BYPASSED = (
    "the loop does not iterate over the loader that prepare() returned, so every worker trains on all examples. Pass "
    "the final loader to worker.prepare(), and iterate over the result"
)
SECOND_LOADER = (
    "the optimizer keeps stepping after the loop has left the prepared loader. With a loader that prepare() never "
    "saw, every worker trains on all examples: call worker.prepare() again with it"
)
PADDED = (
    "targets are padded with -100, so a mean over the others differs from one process. Call worker.weight((labels != "
    "-100).sum()), or worker.weight(len(labels)) if the loss is a mean over examples"
)


class LoaderCheck:
    """Warns when a script trains without reading its sharded loader, or goes on training after it has left that loader.

    A loop may hold batches that it has read ahead or collected in a list, so steps on those do not count.
    """

    def __init__(self) -> None:
        self.is_active = False
        self._batches = 0
        self._steps_outside = 0
        self._has_trained = False
        """Whether a step was made inside a loop over the prepared loader."""
        self._unstepped = self._held = 0
        """The batches since the last step, and the most that the loop may hold because it has drawn them ahead."""
        self._steps_after = Counter[int]()
        """Each optimizer's steps since the loop has left the prepared loader."""

    def on_batch(self, _: Any) -> None:
        """Count a batch of the prepared loader."""
        self._batches += 1
        self._unstepped += 1
        self._steps_after.clear()

    def on_step(self, is_iterating: bool, optimizer_index: int = 0) -> None:
        """Count a step of an optimizer, made inside or outside a loop over the prepared loader."""
        drawn = self._unstepped
        self._unstepped = 0
        if not self.is_active:
            return
        if is_iterating:
            self._has_trained = True
            self._held = max(self._held, drawn - 1)
        elif self._has_trained:
            self._held = max(self._held, drawn - 1)
            self._steps_after[optimizer_index] += 1
            if self._steps_after[optimizer_index] == STEPS_AFTER_LOADER + self._held:
                notice(SECOND_LOADER)
        else:
            self._steps_outside += 1
            if self._batches <= 1 and self._steps_outside == STEPS_WITHOUT_LOADER:
                notice(BYPASSED)

    def on_finish(self) -> None:
        """Check a run that was too short for `on_step` to warn."""
        if self.is_active and self._steps_outside and not self._batches:
            notice(BYPASSED)


class PaddingCheck:
    """Warns at the first step on padded targets. `Worker.weight` clears `is_active`.

    The weight is never inferred, because only the script knows how its loss is normalized.
    """

    def __init__(self, is_active: bool) -> None:
        self.is_active = is_active
        self._batches = 0
        self._has_padding = False

    def on_batch(self, batch: Any) -> None:
        """Search a batch, or the arguments of a forward pass, for padding."""
        if not self.is_active or self._has_padding or self._batches >= SCANNED_ON_CPU:
            return
        self._batches += 1
        tensors = trees.dense_tensors(batch)
        if self._batches <= SCANNED_ON_DEVICE or all(tensor.is_cpu for tensor in tensors):
            self._has_padding = trees.has_padding(tensors)

    def on_step(self) -> None:
        """Warn if a batch had padding: the script has had its chance to give a weight by now."""
        if self.is_active and self._has_padding:
            self.is_active = False
            notice(PADDED)
