"""Recursive-halving reduce-scatter for any number of ranks."""

from collections.abc import Sequence

from paceline.links.collectives.schedule import Round, Rounds, moves, split_points


def halving(group: Sequence[int], rank: int, start: int, stop: int) -> Rounds:
    """Reduce-scatter in ⌈log₂ n⌉ rounds. The rank at position p ends with the sum of segment p.

    Each rank sends (n − 1)/n of the elements, as in a ring. Its receiver is half the remaining segments (rounded up)
    ahead of it (Träff 2024, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234). This
    generalizes the power-of-two algorithm of Thakur, Rabenseifner and Gropp 2005, Optimization of collective
    communication operations in MPICH.
    """
    ranks = len(group)
    position = group.index(rank)
    bounds = split_points(start, stop, ranks)

    def parts(first: int, count: int) -> tuple[tuple[int, int], ...]:
        """Return the ranges of `count` segments from `first`, wrapping around at the end."""
        first %= ranks
        last = first + count
        if last <= ranks:
            return ((bounds[first], bounds[last]),)
        return (bounds[first], bounds[ranks]), (bounds[0], bounds[last - ranks])

    rounds = []
    remaining = ranks
    while remaining > 1:
        half = (remaining + 1) // 2
        sends = moves(group[(position + half) % ranks], *parts(position + half, remaining - half))
        rounds.append(Round(sends, adds=moves(group[position - half], *parts(position, remaining - half))))
        remaining = half
    return tuple(rounds)
