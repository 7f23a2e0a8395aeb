"""Direct all-to-all reduce-scatter, for ranks that share memory."""

from collections.abc import Sequence

from paceline.links.collectives.schedule import Round, Rounds, moves, split_points


def direct(group: Sequence[int], rank: int, start: int, stop: int) -> Rounds:
    """Reduce-scatter in one round: the rank at position p sums segment p of all ranks, starting with its own.

    In shared memory, each value is read once and each sum is written once. Between hosts this is the pairwise exchange
    of Thakur, Rabenseifner and Gropp 2005, with n − 1 concurrent messages.
    """
    ranks = len(group)
    index = group.index(rank)
    bounds = split_points(start, stop, ranks)
    others = [(index + ahead) % ranks for ahead in range(1, ranks)]
    sends = tuple(move for other in others for move in moves(group[other], (bounds[other], bounds[other + 1])))
    adds = tuple(move for other in others for move in moves(group[other], (bounds[index], bounds[index + 1])))
    return (Round(sends, adds),) if others else ()
