"""A server's state for each connected process, including the weights that it has been sent."""

import functools
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from paceline.errors import AddressError
from paceline.links import transport
from paceline.links.transport import Link
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import Member

if TYPE_CHECKING:  # A server that only coordinates does not import PyTorch.
    from paceline.model.layout import Chunk
    from paceline.model.shard.store import ShardStore
    from paceline.run.server.shared_weights import SharedWeights
    from paceline.workers.servers.weight_deltas import DeltaEncoder

FromWorker = m.Push | m.CoClipped | m.InitialChunk | m.EditWeights | m.EditOptimizerState | m.PullRows | m.UseCodec
"""The messages that a worker sends to a shard."""


class Peer:
    """A process connected over one or more links (`lanes`).

    A local worker's `segment` holds its gradients and `copied`, the number of the last transfer it read from each
    server. `sent` counts transfers, and `held` tracks its reference copies for delta compression.
    """

    def __init__(self, member: Member, incarnation: int, link: Link, pulse: transport.LivenessProbe) -> None:
        self.member = member
        self.incarnation = incarnation
        self.lanes = [link]
        self.segment: transport.Segment | None = None
        self.copied: memoryview | None = None
        self.sent = 0
        self.announced_slots = 0
        self.held: dict[int, int] = {}
        self.codec = "none"
        """The compression of the returned weights that this worker has asked for."""
        self.pushed_s: dict[int, float] = {}
        """By optimizer group, the `time.perf_counter` time at which the latest gradient chunk arrived."""
        self.revisions: dict[int, int] = {}
        """The revision of each chunk that the worker is known to hold."""
        self._liveness = pulse

    def forget_weights(self) -> None:
        """Start again with the shard of another training phase."""
        self.sent = 0
        self.announced_slots = 0
        self.held = {}
        self.revisions = {}
        self.codec = "none"

    def seen_s(self) -> float:
        """Return the `time.monotonic` time at which the peer was last known to be alive."""
        return self._liveness.seen_s(max(lane.last_received for lane in self.lanes))

    def share(self, path: str, nbytes: int, servers: int) -> str:
        """Map the worker's shared memory. Return an error message, or "" on success."""
        try:
            self.segment = transport.Segment.attach(path, nbytes)
        except AddressError as error:
            return str(error)
        self.copied = self.segment.view(0, 8 * servers).cast("q")
        return ""

    def has_copied(self, server: int, number: int) -> bool:
        """Return whether the worker has read transfer `number`, or never will."""
        return self.copied is None or self.lanes[0].closed or self.copied[server] >= number

    def send_weights(
        self,
        server: int,
        slots: SharedWeights,
        store: ShardStore,
        versions: Mapping[int, int],
        number: int,
        chunks: Sequence[Chunk],
        deltas: DeltaEncoder | None,
    ) -> None:
        """Send chunks as transfer `number`. Shared chunks go by reference, and stay pinned until they are copied."""
        link = self.lanes[0]
        for chunk in chunks:
            version = versions[chunk.optimizer_index]
            lane = self.lanes[chunk.index % len(self.lanes)]
            revision = store.memory.revisions[chunk.index]
            is_held = self.revisions.pop(chunk.index, None) == revision
            if not slots.covers(chunk):  # frozen parameters and buffers, which are sent only after a change
                self.revisions[chunk.index] = revision
                data = [] if is_held else store.payload(chunk)
                lane.send(m.Weights(version, chunk.index, -1, number, unchanged=is_held), data, chunk.index)
                continue
            is_unchanged = is_held and store.is_initial(chunk)
            if deltas is not None and deltas.covers(chunk):
                is_difference, codec, payload = deltas.encode_for(chunk, version, self.held)
                if is_unchanged:  # The worker's own initial weights seed its reference copy.
                    lane.send(m.Weights(version, chunk.index, -1, number, unchanged=True, codec=codec), (), chunk.index)
                else:
                    held_s = self._held_s(chunk)
                    message = m.Weights(version, chunk.index, -1, number, is_difference, codec=codec, held_s=held_s)
                    lane.send(message, payload, chunk.index)
                continue
            self.held.pop(chunk.index, None)  # The worker drops its reference copy when it gets exact weights.
            if is_unchanged:
                lane.send(m.Weights(version, chunk.index, -1, number, unchanged=True), (), chunk.index)
                continue
            slot = slots.slot_of(store.memory.flats[chunk.index]) if self.segment is not None else -1
            if slot < 0:
                message = m.Weights(version, chunk.index, -1, number, held_s=self._held_s(chunk))
                lane.send(message, [store.values(chunk)], chunk.index)
                continue
            while self.announced_slots <= slot:
                segment = slots.segments[self.announced_slots]
                link.send(m.WeightSegment(self.announced_slots, segment.path, segment.nbytes))
                self.announced_slots += 1
            store.memory.lend(chunk.index, functools.partial(self.has_copied, server, number))
            link.send(m.Weights(version, chunk.index, slot, number))

    def _held_s(self, chunk: Chunk) -> float:
        now_s = time.perf_counter()
        return now_s - self.pushed_s.get(chunk.optimizer_index, now_s)
