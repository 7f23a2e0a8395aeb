"""The control operations of joined machines, as a state machine without threads or links.

A machine has at most three neighbours, and an operation sends one message each way between two neighbours. Up to four
machines are all neighbours of each other. More form a tree around the leader, and pass each other's values on.
"""

import functools
from collections import defaultdict
from collections.abc import Sequence

from msgspec import Raw, Struct

from paceline.errors import ScriptError
from paceline.split.mesh import diverged_error

MAX_NEIGHBOURS = 3


def is_tree(size: int) -> bool:
    """Return whether some of `size` machines are not neighbours."""
    return size > MAX_NEIGHBOURS + 1


def next_hop(rank: int, target: int, size: int) -> int:
    """Return the neighbour of `rank` on the route to another rank.

    >>> [next_hop(1, target, 8) for target in (0, 2, 4, 5, 7)], next_hop(1, 2, 4)
    ([0, 0, 4, 5, 0], 2)
    """
    if not is_tree(size):
        return target
    while target and _parent(target) != rank:
        target = _parent(target)
    return target or _parent(rank)


def _parent(rank: int) -> int:
    return max(0, (rank - 2) // (MAX_NEIGHBOURS - 1))


def hops(rank: int, target: int, size: int) -> int:
    """Return the number of links on the route between two ranks.

    >>> hops(0, 7, 8), hops(4, 7, 8), hops(1, 3, 4)
    (2, 4, 1)
    """
    return 0 if rank == target else 1 + hops(next_hop(rank, target, size), target, size)


@functools.cache
def routes(rank: int, size: int) -> dict[int, set[int]]:
    """Return for each neighbour the ranks whose messages it gets from `rank`.

    >>> routes(1, 6)
    {0: {1, 4, 5}, 4: {0, 1, 2, 3, 5}, 5: {0, 1, 2, 3, 4}}
    """
    neighbours = sorted({next_hop(rank, peer, size) for peer in range(size) if peer != rank})
    return {
        peer: {source for source in range(size) if source != peer and next_hop(peer, source, size) == rank}
        for peer in neighbours
    }


class Announcement(Struct, array_like=True):
    """Says that `rank` has started its operation `number`, which returns the values of `sources`, and carries some."""

    rank: int
    number: int
    name: str
    sources: list[int]
    values: dict[int, Raw] = {}
    line: str = ""
    """Where the program has started it. A rank may be far past that line when another notices a difference."""

    def carrying(self, values: dict[int, Raw]) -> Announcement:
        return Announcement(self.rank, self.number, self.name, self.sources, values, self.line)


Outgoing = list[tuple[int | None, Announcement]]
"""Messages with their receivers. None stands for all ranks, which pass it on even before they reach the operation."""


class ControlRounds:
    """One rank's side. `rank` and `size` may change after an operation for which all ranks have waited.

    Attributes:
        machines: The number under which the user knows each rank.
        values: By rank, those that have arrived for the latest operation.
        error: Is set once another rank has announced a different operation.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.machines = list(range(size))
        self.values: dict[int, Raw] = {}
        self._number = 0
        self._started: dict[int, Announcement] = {}
        """This rank's operations, from the latest one that all ranks are known to have reached."""
        self._early = defaultdict[int, list[Announcement]](list)
        self._owed: dict[int, set[int]] = {}
        """The neighbours that wait for the latest announcement, and the ranks whose values it must carry."""
        self.error: ScriptError | None = None

    def start(self, name: str, value: Raw, sources: Sequence[int], line: str = "") -> Outgoing:
        """Begin the next operation. `sources` has no rank, one rank, or all of them."""
        if len(self.values) == self.size:
            self._started.clear()
        self._number += 1
        own = self._started[self._number] = Announcement(self.rank, self._number, name, list(sources), line=line)
        self.values = {self.rank: value} if self.rank in sources else {}
        self._owed = {peer: ranks.intersection(sources) for peer, ranks in routes(self.rank, self.size).items()}
        if len(sources) == 1:  # The source's own message goes to those that would get its value from this rank.
            self._owed = {peer: ranks for peer, ranks in self._owed.items() if not ranks}
        outgoing: Outgoing = [(None, own.carrying({self.rank: value}))] if own.sources == [self.rank] else []
        outgoing += self._take_ready()
        for announcement in self._early.pop(self._number, ()):
            outgoing += self.receive(announcement)
        return outgoing

    def receive(self, theirs: Announcement) -> Outgoing:
        """Compare another rank's operation with this rank's, now or when this rank reaches it."""
        if theirs.number > self._number:
            self._early[theirs.number].append(theirs)
        elif (own := self._started.get(theirs.number)) is None:
            pass
        elif (own.name, own.sources) != (theirs.name, theirs.sources):
            self.error = self.error or self._diverged(own, theirs)
            return self._to_each_rank(self._started.pop(theirs.number))  # Every rank differs from one of the two.
        elif theirs.number == self._number:
            self.values.update(theirs.values)
        return self._take_ready()

    def _diverged(self, *announcements: Announcement) -> ScriptError:
        calls = {self.machines[each.rank]: each.name for each in announcements}
        lines = {self.machines[each.rank]: each.line for each in announcements}
        return diverged_error(calls, lines, "machine")

    def on_stall(self) -> Outgoing:
        """Let all ranks compare the latest operation, because a neighbour that waits for a tensor never would."""
        return self._to_each_rank(self._started[self._number]) if self._number in self._started else []

    def _take_ready(self) -> Outgoing:
        ready = [peer for peer, ranks in self._owed.items() if ranks <= self.values.keys() and self.error is None]
        return [
            (peer, self._started[self._number].carrying({rank: self.values[rank] for rank in self._owed.pop(peer)}))
            for peer in ready
        ]

    def _to_each_rank(self, own: Announcement) -> Outgoing:
        return [(peer, own) for peer in range(self.size) if peer != self.rank and is_tree(self.size)]
