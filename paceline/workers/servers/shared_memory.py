"""Pass gradients through shared memory to parameter servers on the same host."""

import logging

from paceline.client.connection import Client
from paceline.errors import AddressError
from paceline.job import Job
from paceline.links.transport import Segment, aligned_offsets
from paceline.model.layout import Chunk, Layout
from paceline.protocol import messages as m

ELSEWHERE = "the server is on another host"


def shared_chunks(layout: Layout, shard: int, whole_model: bool) -> list[Chunk]:
    """Return the chunks in a server's shared memory: the trained ones, or the `whole_model` for `via="shared"`."""
    chunks = [chunk for chunk in layout.of_shard(shard) if whole_model or chunk.kind == "param"]
    return sorted(chunks, key=lambda chunk: chunk.kind != "param")  # the same offsets in both cases


def gradient_offsets(layout: Layout) -> tuple[dict[int, int], int]:
    """Return each chunk's byte offset in a worker's segment, and its size. A 64-bit ack per server comes first."""
    moving = {chunk.index: chunk.nbytes for chunk in layout.chunks if chunk.kind != "frozen"}
    return aligned_offsets(moving, start=8 * layout.shards)


class GradientSegment:
    """A worker's shared-memory segment. Raises AddressError if it cannot be created."""

    def __init__(self, layout: Layout) -> None:
        self._offsets, nbytes = gradient_offsets(layout)
        self.segment = Segment.create(nbytes)
        self._acknowledged = self.segment.view(0, 8 * layout.shards).cast("q")

    def gradient(self, chunk: int, nbytes: int) -> memoryview:
        """Return the buffer for a chunk's gradient."""
        return self.segment.view(self._offsets[chunk], nbytes)

    def offer(self, client: Client) -> list[str]:
        """Reset the acks, and ask each server to map the segment. Return each server's problem, or "" on success."""
        self._acknowledged[:] = type(self._acknowledged)(bytes(self._acknowledged.nbytes)).cast("q")
        problems = []
        for server in range(len(self._acknowledged)):
            if not client.is_local(server):
                problems.append(ELSEWHERE)
                continue
            client.send_to_server(server, m.OfferSegment(self.segment.path, self.segment.nbytes))
            answer: m.SegmentMapped = client.wait_for(m.SegmentMapped)
            problems.append(answer.problem)
        return problems

    def acknowledge(self, server: int, number: int) -> None:
        """Record that weights up to this sequence number are copied, so that the server may overwrite them."""
        self._acknowledged[server] = number


def share_memory(job: Job, layout: Layout, client: Client) -> tuple[GradientSegment | None, set[int]]:
    """Offer a segment to the servers on this host. Return it and the servers that mapped it."""
    if not job.shares_memory or not any(map(client.is_local, range(layout.shards))):
        return None, set()
    try:
        segment = GradientSegment(layout)
    except AddressError as error:
        problems = [str(error)]
    else:
        problems = segment.offer(client)
        if "" in problems:
            return segment, {server for server, problem in enumerate(problems) if not problem}
    logging.getLogger(__name__).warning("gradients use sockets instead of shared memory: %s", problems[0])
    return None, set()
