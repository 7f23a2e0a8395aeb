"""Number the worker processes within each host, so that each can take its own device."""

import itertools
from collections.abc import Collection


class LocalRanks:
    """The launcher's own processes have the first `launched` numbers of `own_host`.

    >>> ranks = LocalRanks("a", launched=1)
    >>> [ranks.assign(rank, host, 1, connected=range(rank)) for rank, host in enumerate("abab", 1)]
    [1, 0, 2, 1]
    """

    def __init__(self, own_host: str, launched: int) -> None:
        self._launched = own_host, range(launched)
        self._held: dict[int, tuple[str, range]] = {}

    def assign(self, rank: int, host: str, processes: int, connected: Collection[int]) -> int:
        """Reserve consecutive numbers for a worker, and return the first. Only `connected` workers keep theirs."""
        held = [self._launched, *(each for other, each in self._held.items() if other != rank and other in connected)]
        taken = [numbers for where, numbers in held if where == host and numbers]
        first = next(
            first
            for first in itertools.chain([0], sorted(numbers.stop for numbers in taken))
            if all(first >= numbers.stop or first + processes <= numbers.start for numbers in taken)
        )
        self._held[rank] = host, range(first, first + processes)
        return first
