"""Pipelined broadcast along a chain of ranks."""

from collections.abc import Sequence

from paceline.links.collectives.schedule import Round, Rounds, moves


def broadcast(group: Sequence[int], rank: int, start: int, stop: int) -> Rounds:
    """Broadcast from the first rank of `group`. Each rank forwards data as it arrives, so S elements in segments of s
    take the time of S + (n − 2) s (Patarasuk, Faraj and Yuan 2006, Pipelined broadcast on Ethernet switched clusters).
    """
    position = group.index(rank)
    copied = (Round(copies=moves(group[position - 1], (start, stop))),) if position else ()
    sent = (Round(sends=moves(group[position + 1], (start, stop))),) if position + 1 < len(group) else ()
    return copied + sent
