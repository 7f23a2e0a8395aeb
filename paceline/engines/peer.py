"""Who is at the other end of a server's links, and what it has been sent."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

from paceline import wire
from paceline.engines.slots import Slots
from paceline.errors import AddressError
from paceline.exchange.servers.difference import Differences
from paceline.members.roster import Member
from paceline.protocol import messages as m
from paceline.state.layout import Piece
from paceline.state.store import ShardStore
from paceline.wire import Link


class Peer:
    """Who is at the other end of a link, or of several (`lanes`).

    Of a worker of this host, `segment` holds what it has `taken` and its gradients; `sent` counts what was sent to it;
    `held` are the copies that it has where values go as differences.
    """

    def __init__(self, member: Member, incarnation: int, link: Link, pulse: wire.Pulse) -> None:
        self.member = member
        self.incarnation = incarnation
        self.lanes = [link]
        self.segment: wire.Segment | None = None
        self.taken: memoryview | None = None
        self.sent = 0
        self.told_slots = 0
        self.held: dict[int, int] = {}
        self.uses_codec = False
        """With `preset = "auto"`: whether this worker has switched to the chosen codec."""
        self.revisions: dict[int, int] = {}
        """The revision of each piece that the worker is known to hold."""
        self._pulse = pulse

    def seen_s(self) -> float:
        """When it was last known to live, on the clock of `time.monotonic`."""
        return self._pulse.seen_s(max(lane.last_received for lane in self.lanes))

    def share(self, path: str, nbytes: int, servers: int) -> str:
        """Map the worker's segment; what is in the way, if anything."""
        try:
            self.segment = wire.Segment.attach(path, nbytes)
        except AddressError as error:
            return str(error)
        self.taken = self.segment.view(0, 8 * servers).cast("q")
        return ""

    def has_taken(self, server: int, number: int) -> bool:
        """Whether it has copied what `server` sent it under this number, or never will."""
        return self.taken is None or self.lanes[0].closed or self.taken[server] >= number

    def send_values(
        self,
        server: int,
        slots: Slots,
        store: ShardStore,
        versions: Mapping[int, int],
        number: int,
        pieces: Sequence[Piece],
        differences: Differences | None,
    ) -> None:
        """Send pieces of `server`, of these versions by part, under a number: where memory is shared, that they are
        there, and until they are taken the store leaves them as they are."""
        link = self.lanes[0]
        for piece in pieces:
            version = versions[piece.part]
            lane, revision = self.lanes[piece.index % len(self.lanes)], store.memory.revisions[piece.index]
            is_held = self.revisions.pop(piece.index, None) == revision
            if not slots.covers(piece):  # frozen parameters and buffers, which are sent only after a change
                self.revisions[piece.index] = revision
                data = [] if is_held else store.payload(piece)
                lane.send(m.Values(version, piece.index, -1, number, unchanged=is_held), data, piece.index)
                continue
            if is_held and store.is_initial(piece):
                if differences is not None and differences.covers(piece):
                    differences.towards(piece, version, self.held)  # seeds the reference copy
                lane.send(m.Values(version, piece.index, -1, number, unchanged=True), (), piece.index)
                continue
            if differences is not None and differences.covers(piece):
                is_difference, payload = differences.towards(piece, version, self.held)
                lane.send(m.Values(version, piece.index, -1, number, is_difference), payload, piece.index)
                continue
            slot = slots.of(store.memory.flats[piece.index]) if self.segment is not None else -1
            if slot < 0:
                lane.send(m.Values(version, piece.index, -1, number), [store.values(piece)], piece.index)
                continue
            while self.told_slots <= slot:
                segment = slots.segments[self.told_slots]
                link.send(m.Slot(self.told_slots, segment.path, segment.nbytes))
                self.told_slots += 1
            store.memory.lend(piece.index, functools.partial(self.has_taken, server, number))
            link.send(m.Values(version, piece.index, slot, number))
