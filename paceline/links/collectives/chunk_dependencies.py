"""Track the dependencies between a schedule's transfers, so that they can be pipelined chunk by chunk."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Literal

from paceline.links.collectives.schedule import Move, Rounds

Kind = Literal["send", "add", "copy"]


@dataclass(slots=True, eq=False)
class Transfer:
    """The progress of one move. The executor transfers elements from `done` up to `ready`, then advances `done`."""

    move: Move
    kind: Kind
    after: tuple[Transfer, ...]
    """Earlier receives that overlap these elements."""
    done: int

    @property
    def is_complete(self) -> bool:
        return self.done == self.move.stop

    @property
    def ready(self) -> int:
        """The index up to which all dependencies have been received."""
        return min([self.move.stop, *(max(step.done, self.done) for step in self.after if not step.is_complete)])


def transfers_by_peer(rounds: Rounds) -> tuple[dict[int, list[Transfer]], dict[int, list[Transfer]]]:
    """Return the outgoing and incoming transfers by peer. Each list must be executed in order."""
    outgoing: defaultdict[int, list[Transfer]] = defaultdict(list)
    incoming: defaultdict[int, list[Transfer]] = defaultdict(list)
    before: list[Transfer] = []
    for round_ in rounds:
        for move in round_.sends:
            outgoing[move.peer].append(Transfer(move, "send", _overlapping(move, before), move.start))
        receives: tuple[tuple[Kind, tuple[Move, ...]], ...] = ("add", round_.adds), ("copy", round_.copies)
        for kind, moves in receives:
            for move in moves:
                step = Transfer(move, kind, _overlapping(move, before), move.start)
                incoming[move.peer].append(step)
                before.append(step)
    return dict(outgoing), dict(incoming)


def _overlapping(move: Move, before: list[Transfer]) -> tuple[Transfer, ...]:
    return tuple(step for step in before if step.move.start < move.stop and move.start < step.move.stop)
