"""What travels between a machine and server 0 on a link that may drop: a stream, and in it the leader's tunnel."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from paceline.protocol import messages as m
from tests.schedules.folder import ModelSlice
from tests.schedules.processes import Link, Process


@dataclass(frozen=True)
class Piece:
    """Message `number` of a stream. In the tunnel, None stands for its end."""

    number: int
    topic: str
    message: Any


@dataclass(frozen=True)
class Upload:
    """The last part of a machine's file of checkpoint `number`, or None if it lacks that file."""

    number: int
    rank: int
    stage: ModelSlice | None


class Stream:
    """One end of a sequence of messages that arrive once and in order, over whichever `link` there is."""

    def __init__(self) -> None:
        self.link: Link | None = None
        self._sent: list[Piece] = []
        self._received = 0

    def post(self, topic: str, message: Any) -> None:
        self._sent.append(Piece(len(self._sent), topic, message))
        if self.link is not None:
            self.link.send(self._sent[-1])

    def attach(self, link: Link) -> None:
        """Continue on a new link. The other end ignores what it already has."""
        self.link = link
        for piece in self._sent:
            link.send(piece)

    def accepts(self, piece: Piece) -> bool:
        is_next = piece.number == self._received
        self._received += is_next
        return is_next


class TunnelEnd(Link):
    """A worker's link to the coordinator, inside a stream. Its other end does not notice when this process dies."""

    def __init__(self, owner: Process, post: Callable[[str, Any], None]) -> None:
        super().__init__(owner)
        self._post = post

    def send(self, message: Any) -> None:
        if not self.is_closed:
            self._post(m.TUNNEL, message)

    def close(self) -> None:
        self.is_closed = True

    def deliver(self, message: Any) -> None:
        self.owner.call(self._deliver, message)
