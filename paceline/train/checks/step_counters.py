"""Warn if a worker that had no batch for a step has a counter or a running average of its own, which falls behind."""

import math
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from paceline.model.tensor_hashes import digest_of
from paceline.train.checks.local_gradients import Report
from paceline.train.resume import object_registry
from paceline.train.resume.nested_scopes import NestedScopes, variables
from paceline.train.resume.script_frames import ScriptCode
from paceline.train.resume.variable_capture import label
from paceline.train.weight_average import WeightAverage

MISSED_STEP = (
    "worker {} has no batch for an epoch's last step, so its {} falls behind the model's updates",
    "if training depends on that, count with worker.version, or set drop_last=True",
)

READINGS = 4
HASHED_ELEMENTS = 10_000


class StepCounterCheck:
    """Reads the script's variables at the end of such an epoch, and before the next three steps.

    A counter is a number that keeps its value between the epochs, and then moves evenly with the steps. An average is a
    copy of the weights that a step changes.
    """

    def __init__(self, rank: int, steps: Callable[[], int], report: Report) -> None:
        self._rank = rank
        self._steps = steps
        self._report = report
        self._readings: list[dict[str, Any]] = []
        self._read_at = -1
        self._is_done = False

    def on_missed_step(self, model: nn.Module) -> None:
        if not (self._readings or self._is_done):
            self._trained = {id(each) for each in model.parameters()}
            self._shapes = {each.shape for each in model.parameters()}
            self._readings.append(self._read())

    def on_batch(self, _: Any) -> None:
        if not self._readings or self._steps() == self._read_at:
            return
        self._read_at = self._steps()
        readings = self._readings
        readings.append(self._read())
        name = next((name for name in readings[0] if _follows_steps([each.get(name) for each in readings])), None)
        if name or len(readings) == READINGS:
            self._readings = []
            self._is_done = True
        if name:
            self._report(MISSED_STEP[0].format(self._rank, name), MISSED_STEP[1])

    def _read(self) -> dict[str, Any]:
        code = ScriptCode()
        scopes = NestedScopes(code, lambda _: False).find(code.scopes())
        things = {label(scope, name): thing for scope, values in scopes.items() for name, thing in variables(values)}
        averaged = {name: each for name, each in object_registry.find(()).items() if isinstance(each, nn.Module)}
        return {name: mark for name, thing in (things | averaged).items() if (mark := self._mark(thing)) is not None}

    def _mark(self, thing: Any) -> float | str | None:
        """Return a number as it is, and a hash for a copy of the weights."""
        kind = type(thing)
        if kind in (int, float):
            return thing
        if kind is WeightAverage:
            return thing.count
        if issubclass(kind, nn.Module):
            items = list(thing.parameters())
        elif issubclass(kind, dict | list) and len(thing) <= HASHED_ELEMENTS:
            items = list(dict.values(thing) if isinstance(thing, dict) else thing)
        else:
            return None
        tensors = [each for each in items if type(each) in (Tensor, nn.Parameter)]
        copies = [each for each in tensors if each.is_floating_point() and each.shape in self._shapes]
        if 2 * len(copies) <= len(tensors):  # A tensor of a batch may have the shape of a weight too.
            return None
        if any(id(each) in self._trained or each.is_meta or each.is_sparse for each in copies):
            return None
        ends = (each.detach().reshape(-1)[:HASHED_ELEMENTS] for each in (copies[0], copies[-1]))
        return "".join(map(digest_of, ends))


def _follows_steps(marks: list[Any]) -> bool:
    """Judge a variable by its marks at the epoch's end and before the next steps.

    >>> [_follows_steps(marks) for marks in ([3, 3, 4], [3, 0, 1], [2, 2, 0, 1], [8.0, 8.0, 4.0, 2.0], ["a", "a", "b"])]
    [True, False, False, True, True]
    """
    if len(marks) < 3 or None in marks or len({isinstance(each, str) for each in marks}) > 1:
        return False
    at_end, first, second, *later = marks
    if isinstance(first, str):
        return bool(second != first)
    if at_end != first or second == first:
        return False
    if type(first) is int and second == first + 1:
        return True
    return any(
        math.isclose(third - second, second - first, rel_tol=1e-6)
        or (type(first) is float and second and math.isclose(third * first, second * second, rel_tol=1e-12))
        for third in later
    )
