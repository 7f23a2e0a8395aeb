"""Notice when a body takes a new path through its code, which calls for an audit besides the scheduled ones."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import NamedTuple

from torch import Tensor

from paceline.split.pass_observer import PassObserver
from paceline.split.sharing.audit_schedule import Budget, Schedule

FIRST_PASSES = 2
"""So many training passes of a body are audited at once. The interval then doubles with each audit."""

MAX_PATHS = 8


class Path(NamedTuple):
    """What one machine tells the others about its pass.

    Attributes:
        number: Identifies the functions that it has called, among this machine's passes.
        reads: The values that have steered its code.
        has_time: Whether the time allows an audit of the next pass.
        wants_audit: See `Schedule`.
    """

    number: int
    has_new_function: bool
    reads: list[int]
    has_time: bool
    wants_audit: bool


class Audits(Schedule):
    """The schedule for one body. All ranks make the same calls, and get the same answers.

    A model may start to mix examples after a warm-up, or only in some batches. A pass is therefore audited at growing
    intervals, whenever the machines take a new path through the code, and when a batch has more rows than any before.
    """

    def __init__(self, budget: Budget, first_passes: int = 1) -> None:
        super().__init__(budget, first_passes)
        self._most_rows = 0
        self._own_paths: dict[frozenset[tuple[object, int]], int] = {}
        self._functions: set[object] = set()
        self._paths: set[tuple[int, ...]] = set()
        self._disagreements: set[tuple[bool, ...]] = set()

    @property
    def covers_gradients(self) -> bool:
        """Whether a scheduled audit compares the gradients too. That of the second pass may lack the time."""
        return self.passes == 0 or self.has_time

    def describe(self, observer: PassObserver) -> Path:
        """Return this machine's path."""
        del observer.calls[Tensor.requires_grad_]  # Transformers' hook calls it, and may be added again in every step.
        path = frozenset(observer.calls.items())
        has_new_function = not self._functions.issuperset(observer.calls)
        self._functions.update(observer.calls)
        if len(self._own_paths) < MAX_PATHS:
            self._own_paths.setdefault(path, len(self._own_paths))
        return Path(
            number=self._own_paths.get(path, -1),
            has_new_function=has_new_function,
            reads=observer.reads,
            has_time=self.is_affordable,
            wants_audit=self.wants_audit,
        )

    def is_new(self, by_rank: Sequence[Path], rows: int) -> bool:
        """Record all machines' paths. After `MAX_PATHS`, as loops over a length make, only new functions count."""
        is_new = rows > self._most_rows or any(each.has_new_function for each in by_rank)
        self.has_time = by_rank[0].has_time
        self._most_rows = max(rows, self._most_rows)
        if (numbers := tuple(each.number for each in by_rank)) not in self._paths and len(self._paths) < MAX_PATHS:
            is_new = True
            self._paths.add(numbers)
        pattern = tuple(len(set(values)) > 1 for values in zip_longest(*(each.reads for each in by_rank)))
        if any(pattern) and pattern not in self._disagreements and len(self._disagreements) < MAX_PATHS:
            is_new = True
            self._disagreements.add(pattern)
        return is_new
