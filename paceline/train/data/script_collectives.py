"""Keep the workers in step for a script that calls `torch.distributed` itself while it processes a batch.

An epoch's last examples may not reach all workers, and the others would never enter the script's collective. Those
workers therefore get a *filler*: another worker's batch, which has no weight and adds no gradient.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from paceline.job import Job, label
from paceline.train.data.batch_sources import BatchSource
from paceline.utils.log import notice
from paceline.utils.torch_private import operation_count, process_groups

FILLED = (
    "an epoch's last batch does not reach all workers, and the script uses torch.distributed. The others repeat that "
    "batch without training on it, so the script's own metrics count it again; drop_last=True avoids that"
)
DRAWS_AHEAD = (
    "an epoch's last batch does not reach all workers, and the loop draws batches before it computes earlier ones, so "
    "its torch.distributed calls may hang. Give the loader drop_last=True"
)
UNEVEN = (
    'the script calls torch.distributed in its steps, but with when = "{when}" and assignment = "{assignment}" the '
    'workers take different numbers of steps, so such a call may hang. Set when = "bsp" and assignment = "fixed"'
)


class Filler(NamedTuple):
    """Marks a batch that belongs to another worker."""

    batch: Any


class ScriptCollectives:
    """Learns from the counters of the script's process groups whether its steps call collectives."""

    def __init__(self, job: Job, parameters: Sequence[Tensor]) -> None:
        self._job = job
        self._parameters = parameters
        self._has_even_steps = job.dealing == "fixed" and job.when.is_even(job.workers)
        self._is_in_steps: bool | None = None
        """Whether a step has called a collective. It is None until this worker has finished a batch."""
        self._is_watching = False
        self._count_before: int | None = None
        self._is_first_batch = True
        self._draws_ahead = False
        """Whether the loop has asked for a pass's second batch before it has computed the first."""
        self._hooks: list[RemovableHandle] = []

    @property
    def _has_group(self) -> bool:
        """A split worker's process groups are paceline's."""
        has_peers = self._job.max_workers > 1 and self._job.parallel.ranks == 1
        return has_peers and dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1

    def draw_filler(self, source: BatchSource, read: int) -> Filler | None:
        """Return a filler if this worker needs one after its `read` batches of the epoch."""
        # Until a batch has shown otherwise, a script with a process group is assumed to use it.
        if not (self._has_even_steps and self._is_in_steps is not False and self._has_group):
            return None
        if (load := source.find_filler(read)) is None:
            return None
        if self._draws_ahead:  # The filler's gradients could not be told from those of a real batch.
            notice(DRAWS_AHEAD)
            return None
        notice(FILLED)
        return Filler(load())

    def before_batch(self, is_filler: bool) -> None:
        """Record that the loop receives a batch."""
        self._is_watching = not self._is_in_steps and self._has_group
        if self._is_watching:
            self._count_before = _count_collectives()
        if is_filler:  # A weight of 0 is not enough, because the loop may add its gradients to those of a real batch.
            trained = (parameter for parameter in self._parameters if parameter.requires_grad)
            self._hooks = [parameter.register_hook(_zeros) for parameter in trained]

    def after_batch(self, has_trained: Callable[[], bool]) -> None:
        """Record that the loop asks for another batch. `has_trained` tells whether this pass has computed gradients."""
        self._remove_hooks()
        if self._is_first_batch and self._has_group:
            self._draws_ahead = not has_trained()
        self._is_first_batch = False
        if not self._is_watching:
            return
        is_counted = self._count_before is not None
        self._is_in_steps = not is_counted or _count_collectives() != self._count_before
        if self._is_in_steps and is_counted and not self._has_even_steps:
            notice(UNEVEN.format(when=label(self._job.when), assignment=self._job.dealing))

    def end_pass(self) -> None:
        """Record that the loop has finished or left its pass."""
        self._remove_hooks()
        self._is_first_batch = True

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


def _zeros(gradient: Tensor) -> Tensor:
    return torch.zeros_like(gradient)


def _count_collectives() -> int | None:
    """Return how many collectives this process has begun in all groups, or None if a backend does not count them."""
    try:
        groups: list[Any] = list(process_groups())
        return sum(operation_count(group) for group in groups)
    except AttributeError, RuntimeError:
        return None
