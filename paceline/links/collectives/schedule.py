"""The schedule of a collective operation: one rank's rounds of sends and receives over a flat array.

Every schedule guarantees the following to its executor:

- Dependencies are per element, so a range may be split into chunks that are forwarded as they arrive.
- Data between two ranks is received in the order in which it is sent: by round, then by move.
- A rank never sends and receives the same element in one round.
- A sent element changes only after its receiver has consumed it, so it can be read in place.
- Each sum is computed once, in a fixed order, and then copied. All ranks get bitwise identical results.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest


@dataclass(frozen=True, slots=True)
class Move:
    """A non-empty range of elements that is sent to or received from `peer`."""

    peer: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Round:
    """The ranges that a rank sends, receives and adds (in this order), and receives and overwrites."""

    sends: tuple[Move, ...] = ()
    adds: tuple[Move, ...] = ()
    copies: tuple[Move, ...] = ()


Rounds = tuple[Round, ...]


def to_all_gather(sums: Rounds) -> Rounds:
    """Reverse a reduce-scatter schedule to get the matching all-gather."""
    return tuple(Round(sends=done.adds, copies=done.sends) for done in reversed(sums))


def all_reduce(sums: Rounds) -> Rounds:
    """Append the matching all-gather to a reduce-scatter."""
    return sums + to_all_gather(sums)


def split_points(start: int, stop: int, parts: int) -> list[int]:
    """Return the `parts + 1` boundaries that split a range as evenly as possible.

    >>> split_points(0, 10, 4)
    [0, 2, 5, 7, 10]
    """
    return [start + (stop - start) * index // parts for index in range(parts + 1)]


def moves(peer: int, *ranges: tuple[int, int]) -> tuple[Move, ...]:
    """Return a move for each non-empty range."""
    return tuple(Move(peer, start, stop) for start, stop in ranges if start < stop)


def in_parallel(schedules: Sequence[Rounds]) -> Rounds:
    """Merge schedules over disjoint elements, round by round."""
    return tuple(
        Round(*(tuple(move for one in together for move in getattr(one, kind)) for kind in Round.__slots__))
        for together in zip_longest(*schedules, fillvalue=Round())
    )
