"""Ring reduce-scatter, in which each rank communicates only with its two neighbours."""

from collections.abc import Sequence

from paceline.links.collectives.schedule import Round, Rounds, moves, split_points


def ring(group: Sequence[int], rank: int, start: int, stop: int) -> Rounds:
    """Reduce-scatter in n − 1 rounds. The rank at position p of `group` ends with the sum of segment p. Each rank sends
    the minimum of (n − 1)/n of the elements (Patarasuk and Yuan 2009, Bandwidth optimal all-reduce algorithms for
    clusters of workstations)."""
    ranks = len(group)
    position = group.index(rank)
    bounds = split_points(start, stop, ranks)
    before = group[position - 1]
    after = group[(position + 1) % ranks]

    def part(index: int) -> tuple[int, int]:
        return bounds[index % ranks], bounds[index % ranks + 1]

    return tuple(
        Round(sends=moves(after, part(position - done - 1)), adds=moves(before, part(position - done - 2)))
        for done in range(ranks - 1)
    )
