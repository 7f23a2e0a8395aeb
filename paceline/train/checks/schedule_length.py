"""Warn about learning-rate schedules that are longer than a worker's number of steps."""

import functools
from collections.abc import Iterator
from typing import Any

import torch

from paceline.train.resume import object_registry
from paceline.utils.log import notice

PROBED_STEPS = 3
"""The number of steps that shows whether a scheduler advances per batch or per epoch."""


class ScheduleLengthCheck:
    """Warn about a scheduler that advances in each step, and whose length was computed from the unprepared loader.

    That loader has `whole` batches in an epoch. This worker takes only `share` of them, so the schedule never ends.
    `other_fix` ends the warning.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, whole: int, share: int, other_fix: str = "") -> None:
        self._other_fix = other_fix
        self._whole = whole
        self._share = share
        self._steps = 0
        self._accumulation = 1
        self._known: list[tuple[Any, int]] = []
        if whole > share >= PROBED_STEPS:
            self._known = [(each, _step_count(each)) for each in object_registry.schedulers(optimizer)]

    def on_step(self, batches: int) -> None:
        """Record an optimizer step that accumulated this many batches."""
        self._accumulation = max(self._accumulation, batches)
        self._steps += 1
        if self._steps != PROBED_STEPS or not self._known:
            return
        known = self._known
        self._known = []
        whole, share = (-(-batches // self._accumulation) for batches in (self._whole, self._share))
        if not whole > share >= PROBED_STEPS:
            return
        if not any(_step_count(scheduler) - before >= PROBED_STEPS - 1 for scheduler, before in known):
            return
        for scheduler, _ in known:
            steps = next(filter(self._is_whole_epochs, numbers_in(vars(scheduler))), None)
            if steps is not None:
                notice(
                    f"{type(scheduler).__name__} was made for {steps:g} steps, {whole} an epoch, of "
                    f"which each worker takes {share}: it will not finish. Create it after prepare(), "
                    f"from the len() of the prepared loader{self._other_fix}"
                )
                return

    def _is_whole_epochs(self, steps: float) -> bool:
        """Whether `steps` covers whole unprepared epochs. Scripts round up or down, for each epoch or for the run."""
        batches = self._whole
        size = self._accumulation
        down = batches // size
        up = -(-batches // size)
        if steps < down or steps % 1:
            return False
        rest = steps * size % batches
        return steps % down == 0 or steps % up == 0 or min(rest, batches - rest) < size


def _step_count(scheduler: Any) -> int:
    return getattr(scheduler, "last_epoch", 0)


def numbers_in(thing: Any, depth: int = 4) -> Iterator[float]:
    """Yield the numbers in a scheduler's attributes, including those in partials and closures."""
    if isinstance(thing, int | float) and not isinstance(thing, bool):
        yield thing
    elif depth == 0:
        return
    elif isinstance(thing, dict):
        for name, value in thing.items():
            if name not in ("optimizer", "last_epoch", "_step_count"):
                yield from numbers_in([name, value], depth)  # milestones are keys
    elif isinstance(thing, list | tuple):
        for value in thing:
            yield from numbers_in(value, depth - 1)
    elif isinstance(thing, functools.partial):
        yield from numbers_in([thing.args, thing.keywords], depth)
    else:
        for cell in getattr(thing, "__closure__", None) or ():
            yield from numbers_in(cell.cell_contents, depth - 1)
