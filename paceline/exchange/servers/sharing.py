"""What a worker shares with the servers of its host: a segment with its gradients, and a note of what it has taken."""

from __future__ import annotations

import sys

from paceline.client.client import Client
from paceline.errors import AddressError
from paceline.job import Job
from paceline.protocol import messages as m
from paceline.state.layout import Layout, Piece
from paceline.wire import Segment, place

ELSEWHERE = "the server is on another host"


def slotted(layout: Layout, shard: int, whole_model: bool) -> list[Piece]:
    """Return the pieces in a server's shared memory: the trained ones, or the `whole_model` for `via="shared"`."""
    return [piece for piece in layout.of_shard(shard) if whole_model or piece.kind == "param"]


def gradient_offsets(layout: Layout) -> tuple[dict[int, int], int]:
    """Where the gradient of each piece is in a worker's segment, and the segment's size, in bytes. First comes a
    64-bit number for each server: of the last values that the worker has taken from it."""
    moving = {piece.index: piece.nbytes for piece in layout.pieces if piece.kind != "frozen"}
    return place(moving, start=8 * layout.shards)


class Sharing:
    """A worker's segment, as the worker writes it. Raises AddressError where it cannot be had."""

    def __init__(self, layout: Layout) -> None:
        self._offsets, nbytes = gradient_offsets(layout)
        self.segment = Segment.create(nbytes)
        self._taken = self.segment.view(0, 8 * layout.shards).cast("q")

    def gradient(self, piece: int, nbytes: int) -> memoryview:
        """Memory for the gradient of a piece."""
        return self.segment.view(self._offsets[piece], nbytes)

    def offer(self, client: Client) -> list[str]:
        """Let every server map the segment, of which nothing is taken yet; what is in the way, by server, "" where it
        is mapped now."""
        self._taken[:] = type(self._taken)(bytes(self._taken.nbytes)).cast("q")
        problems = []
        for server in range(len(self._taken)):
            if not client.is_near(server):
                problems.append(ELSEWHERE)
                continue
            client.tell_server(server, m.Share(self.segment.path, self.segment.nbytes))
            answer: m.Shared = client.wait_for(m.Shared)
            problems.append(answer.problem)
        return problems

    def took(self, server: int, number: int) -> None:
        """Note that everything up to the sending of this number is copied: the server may write there again."""
        self._taken[server] = number


def share(job: Job, layout: Layout, client: Client) -> tuple[Sharing | None, set[int]]:
    """Share memory with the servers of this host: the segment, and which of them use it."""
    if not job.shares_memory or not any(map(client.is_near, range(layout.shards))):
        return None, set()
    try:
        sharing = Sharing(layout)
    except AddressError as error:
        problems = [str(error)]
    else:
        problems = sharing.offer(client)
        if "" in problems:
            return sharing, {server for server, problem in enumerate(problems) if not problem}
    print(f"warning: gradients travel by socket: {problems[0]}", file=sys.stderr, flush=True)
    return None, set()
