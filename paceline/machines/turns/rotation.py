"""Decide which machine computes each pass of a step, when the machines take turns.

A pass is the forward and backward pass over one batch, and a step that accumulates gradients has several. Every machine
has its own `Rotation`, and makes the same calls on it, so all name the same rank without a message. The decision uses
no clock: which machine adds which gradients decides the last bits of the result, and a run must be repeatable.

`PassesInTurn` in `passes.py` owns the rotation for training. It calls `plan` when a library has read a step's batches,
and `restart` when the gradients are complete. In between, it or `black_box.py` calls `take` once for each pass.
"""

from collections.abc import Sequence
from typing import Any

from paceline.model import trees


class Rotation:
    """Assigns the passes of a step to ranks, so that their loads stay in proportion to their `shares`.

    A rank's load is the total size of its passes in this step, as `size_of` gives them. Its load divided by its share
    estimates when it will be free. Without a plan, each pass goes to the rank that is free first. Rank 0 comes last
    among ranks that are free together, because it also hands out the batches:

    >>> rotation = Rotation([5, 3])
    >>> [rotation.take(1) for _ in range(8)]
    [1, 0, 0, 1, 0, 1, 0, 0]

    A plan is for batches that have been read already, so it treats rank 0 like the others. `take` then follows the
    plan, whatever size it gets. Here the ranks get the loads 100 and 60:

    >>> rotation.plan([10, 80, 30, 20, 20])
    >>> [rotation.take(0) for _ in range(5)]
    [1, 0, 1, 1, 0]

    Attributes:
        shares: By rank, its part of a step's work. Only the proportions matter.
        taken: The number of calls of `take` in this step.
    """

    def __init__(self, shares: Sequence[float]) -> None:
        self.shares = list(shares)
        self.restart()

    def restart(self) -> None:
        """Begin a step whose passes are not known yet."""
        self._loads = [0.0] * len(self.shares)
        self._planned_ranks: list[int] = []
        """The rank of each planned pass that has not been taken yet."""
        self.taken = 0

    def plan(self, sizes: Sequence[float]) -> None:
        """Begin a step whose passes are known. Each goes, longest first, to the machine that would finish it first."""
        self.restart()
        loads = [0.0] * len(self.shares)
        self._planned_ranks = [0] * len(sizes)
        longest_first = sorted(range(len(sizes)), key=lambda index: -sizes[index])
        for index in longest_first:
            size = sizes[index]
            end_times = [(load + size) / share for load, share in zip(loads, self.shares, strict=True)]
            rank = end_times.index(min(end_times))
            self._planned_ranks[index] = rank
            loads[rank] += size

    def take(self, size: float) -> int:
        """Assign the next pass, which has this `size`, and return the rank that computes it."""
        self.taken += 1
        size = size or 1  # A pass over empty tensors must still advance the rotation.
        rank = self._planned_ranks.pop(0) if self._planned_ranks else self._first_free_rank(self._loads, size)
        self._loads[rank] += size
        return rank

    def coming(self, count: int) -> list[int]:
        """Return the ranks that are likely to compute the next `count` passes.

        >>> Rotation([1, 1]).coming(3)
        [1, 0, 1]
        """
        if self._planned_ranks:
            return self._planned_ranks[:count]
        # The coming passes are unknown, so they count as being of the mean size so far.
        mean_size = sum(self._loads) / self.taken if self.taken else 1
        loads = list(self._loads)
        ranks = []
        for _ in range(count):
            ranks.append(self._first_free_rank(loads, mean_size))
            loads[ranks[-1]] += mean_size
        return ranks

    def has_more(self, rank: int, passes: int) -> bool:
        """Return whether `rank` is likely to compute one of the next `passes`.

        A rank without further passes sends its gradients during its backward pass. A wrong guess only costs time.
        """
        # A plan lists all remaining passes, so their number is not needed.
        return rank in (self._planned_ranks or self.coming(passes))

    def is_awaited(self, rank: int) -> bool:
        """Return whether another rank will be free well before `rank`, and has yet to get its next batch.

        >>> rotation = Rotation([1, 1])
        >>> [(rotation.take(size), rotation.is_awaited(0)) for size in (10, 10, 10, 14)]
        [(1, False), (0, False), (1, False), (0, True)]
        """
        if self._planned_ranks or not self.taken:
            return False
        end_times = [load / share for load, share in zip(self._loads, self.shares, strict=True)]
        pass_time = sum(self._loads) / self.taken / self.shares[rank]
        return end_times[rank] - min(end_times) > pass_time / 4

    def _first_free_rank(self, loads: Sequence[float], size: float) -> int:
        """Return the rank that could start a pass of this `size` first."""
        start_times = [load / share for load, share in zip(loads, self.shares, strict=True)]
        # Rank 0, the leader, hands out the batches, which it cannot do during a pass of its own. It counts as busy for
        # half a pass longer.
        start_times[0] += size / self.shares[0] / 2
        return start_times.index(min(start_times))


def size_of(batch: Any) -> int:
    """Return a number that grows with the work of a pass: the elements of its largest input."""
    return max((each.numel() for each in trees.dense_tensors(batch)), default=1)
