"""Say which ranks share a host, and which of them sums a leaf with the other hosts."""

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.links.collectives import by_host

GOLDEN_RATIO = 0x9E3779B9
"""Its fractional part, in 32 bits. Its multiples spread evenly, also if only every second one is taken."""


@dataclass(frozen=True)
class Hosts:
    """The ranks of a sum in three stages: add within each host, sum between the hosts, and hand out within each host.

    The gradients are divided into *rails*. Rail k belongs to the k-th rank of every host, and only those ranks
    exchange it. The smallest host decides the number of rails, so the further ranks of larger hosts have none.

    Attributes:
        ranks: The ranks of each host, in ascending order.
    """

    ranks: Sequence[Sequence[int]]

    @classmethod
    def find(cls, host_ids: Sequence[str]) -> Hosts | None:
        """Group the ranks by their `transport.host()`. Return None if stages would save no traffic between hosts.

        >>> Hosts.find(["a", "b", "a"])
        Hosts(ranks=[[0, 2], [1]])
        >>> Hosts.find(["a", "a"]), Hosts.find(["a", "b"]), Hosts.find(["a", "", ""])
        (None, None, None)
        """
        ranks = by_host(host_id or f"the unknown host of rank {rank}" for rank, host_id in enumerate(host_ids))
        return cls(ranks) if 1 < len(ranks) < len(host_ids) else None

    @property
    def rails(self) -> int:
        return min(map(len, self.ranks))

    @property
    def saving(self) -> float:
        """How many times as much the busiest link between hosts carries if all ranks sum alike, without the stages.

        >>> Hosts([[0, 1], [2, 3]]).saving
        2.0
        """
        size = sum(map(len, self.ranks))
        without_stages = max(len(ranks) * (size - len(ranks)) for ranks in self.ranks) / size
        return without_stages / (1 - 1 / len(self.ranks))

    def local_ranks(self, rank: int) -> Sequence[int]:
        """Return the ranks of this rank's host, including itself."""
        return next(ranks for ranks in self.ranks if rank in ranks)

    def rail_ranks(self, rank: int) -> list[int]:
        """Return the rank of each host that has the same rail as this one. The list is empty if it has no rail.

        >>> hosts = Hosts([[0, 1, 2], [3, 4]])
        >>> hosts.rail_ranks(1), hosts.rail_ranks(2)
        ([1, 4], [])
        """
        rail = self.local_ranks(rank).index(rank)
        return [ranks[rail] for ranks in self.ranks] if rail < self.rails else []

    def rail_of(self, index: int) -> int:
        """Return the rail of the leaf or bucket with this index.

        It depends on nothing else, so ranks agree even while they know different leaves, and residuals stay in place.

        >>> [Hosts([[0, 1], [2, 3]]).rail_of(index) for index in range(0, 16, 2)]
        [0, 0, 0, 1, 1, 0, 0, 1]
        """
        return (index * GOLDEN_RATIO % 2**32 * self.rails) >> 32
