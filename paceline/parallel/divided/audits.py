"""Decide when a division is compared with the whole batch again, and remember which updates were not."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import zip_longest
from typing import NamedTuple

from torch import Tensor

from paceline.parallel.pass_observer import PassObserver

FIRST_PASSES = 2
"""So many training passes of a body are audited at once. The interval then doubles with each audit."""

TIME_SHARE = 0.01
"""Later audits wait until they are at most this share of the time."""

MAX_PATHS = 8


class Path(NamedTuple):
    """What one machine tells the others about its pass.

    Attributes:
        number: Identifies the functions that it has called, among this machine's passes.
        reads: The values that have steered its code.
        has_time: Whether the time allows an audit of the next pass.
    """

    number: int
    has_new_function: bool
    reads: list[int]
    has_time: bool


class Budget:
    """The time of the scheduled audits of all bodies, after their first passes."""

    def __init__(self) -> None:
        self._began_s, self._spent_s = time.monotonic(), 0.0

    def allows(self, seconds: float) -> bool:
        return self._spent_s + seconds <= TIME_SHARE * (time.monotonic() - self._began_s)

    def spend(self, seconds: float) -> None:
        self._spent_s += seconds


class Audits:
    """The schedule for one body. All ranks make the same calls, and get the same answers.

    A model may start to mix examples after a warm-up, or only in some batches. A pass is therefore audited at growing
    intervals, whenever the machines take a new path through the code, and when a batch has more rows than any before.

    Attributes:
        unaudited: The first and the last update with a pass that no audit has covered.
    """

    def __init__(self, budget: Budget, first_passes: int) -> None:
        self.unaudited: tuple[int, int] | None = None
        self._budget, self._first_passes = budget, first_passes
        self._passes = self._next = self._interval = self._most_rows = 0
        self._audit_s, self._has_time = 0.0, True
        self._own_paths: dict[frozenset[tuple[object, int]], int] = {}
        self._functions: set[object] = set()
        self._paths: set[tuple[int, ...]] = set()
        self._disagreements: set[tuple[bool, ...]] = set()

    @property
    def is_due(self) -> bool:
        """Whether the coming pass must be audited first."""
        return self._passes < self._first_passes or (self._passes >= self._next and self._has_time)

    def on_audit(self, seconds: float, is_scheduled: bool) -> None:
        self._audit_s = seconds
        if is_scheduled:
            self._budget.spend(seconds * (self._passes >= self._first_passes))
            self._interval = 2 * self._interval or 1
            self._next = self._passes + self._interval

    def describe(self, observer: PassObserver) -> Path:
        """Return this machine's path."""
        del observer.calls[Tensor.requires_grad_]  # Transformers' hook calls it, and may be added again in every step.
        path, has_new_function = frozenset(observer.calls.items()), not self._functions.issuperset(observer.calls)
        self._functions.update(observer.calls)
        if len(self._own_paths) < MAX_PATHS:
            self._own_paths.setdefault(path, len(self._own_paths))
        return Path(self._own_paths.get(path, -1), has_new_function, observer.reads, self._budget.allows(self._audit_s))

    def is_new(self, by_rank: Sequence[Path], rows: int) -> bool:
        """Record all machines' paths. After `MAX_PATHS`, as loops over a length make, only new functions count."""
        is_new = rows > self._most_rows or any(each.has_new_function for each in by_rank)
        self._has_time, self._most_rows = by_rank[0].has_time, max(rows, self._most_rows)
        if (numbers := tuple(each.number for each in by_rank)) not in self._paths and len(self._paths) < MAX_PATHS:
            is_new = True
            self._paths.add(numbers)
        pattern = tuple(len(set(values)) > 1 for values in zip_longest(*(each.reads for each in by_rank)))
        if any(pattern) and pattern not in self._disagreements and len(self._disagreements) < MAX_PATHS:
            is_new = True
            self._disagreements.add(pattern)
        return is_new

    def on_pass(self, update: int, is_audited: bool) -> None:
        self._passes += 1
        if not is_audited:
            self.unaudited = (self.unaudited or (update,))[0], update
