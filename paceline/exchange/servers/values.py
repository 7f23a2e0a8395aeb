"""The values of pieces on their way from the shards to a worker."""

from __future__ import annotations

from collections.abc import Iterator

from paceline.client.client import Client, unexpected
from paceline.errors import FrameError
from paceline.exchange.servers.constants import Constants
from paceline.exchange.servers.difference import Held
from paceline.exchange.servers.sharing import slotted
from paceline.protocol import messages as m
from paceline.protocol.with_shards import Arrived
from paceline.state.layout import Piece
from paceline.state.replica import Replica
from paceline.wire import Segment, place


class Values:
    """Receives those that `arrived` waits for, directly into the `replica` where its memory allows. On one host they
    stay in the servers' segments ("slots"). `constants` takes frozen parameters and buffers; it is None where the whole
    model is in shared memory. `held` has those that come as differences."""

    def __init__(
        self, client: Client, arrived: Arrived, replica: Replica, constants: Constants | None, held: Held | None = None
    ) -> None:
        layout = arrived.layout
        self._client = client
        self._arrived = arrived
        self._pieces = layout.pieces
        self._replica = replica
        self._constants = constants
        self._held = held
        shards = [slotted(layout, shard, whole_model=constants is None) for shard in range(layout.shards)]
        self._offsets = [place({piece.index: piece.nbytes for piece in pieces})[0] for pieces in shards]
        self._slots: list[list[Segment]] = [[] for _ in shards]
        self._rooms: dict[int, memoryview] = {}
        self.sent: dict[int, int] = {}
        """The number of the last sending of which something has come, by shard."""
        client.route(m.Values, self._take, arrived.forget, self._allocate)
        client.route(m.Slot, self._take_slot, self._forget_slots)

    def redirect(self, replica: Replica, held: Held | None) -> None:
        """Receive into another model from now on."""
        self._replica, self._held, self._rooms = replica, held, {}

    def wait(self) -> Iterator[tuple[m.Values, memoryview | None]]:
        """Wait for some of the missing pieces: the message and bytes of each that is here. They may be overwritten once
        `Sharing.took` has their number, or other values are asked for. None: the model holds the bytes."""
        found: list[m.Values] = self._client.wait(self._arrived.take)
        for message in found:
            shard = self._pieces[message.piece].shard
            self.sent[shard] = max(message.sent, self.sent.get(shard, 0))
        return ((message, self._source(message)) for message in found)

    def shared_memory(self, piece: Piece) -> memoryview | None:
        """The first slot of a piece on its shard; None where that has none."""
        slots = self._slots[piece.shard]
        return slots[0].view(self._offsets[piece.shard][piece.index], piece.nbytes) if slots else None

    def _source(self, values: m.Values) -> memoryview | None:
        piece = self._pieces[values.piece]
        if self._constants is not None and piece.kind != "param":
            return self._constants.take(piece)
        if values.unchanged:  # The model's own initial values seed the reference copies, as a download would.
            own = memoryview(bytearray().join(self._replica.values(piece)))
            if self._held is not None and self._held.covers(piece):
                self._held.take(piece, False, own)
            return own
        if self._held is not None and self._held.covers(piece):
            return self._held.bytes_of(piece)
        if values.slot < 0:
            return self._rooms.get(piece.index, memoryview(b""))
        return self._slots[piece.shard][values.slot].view(self._offsets[piece.shard][piece.index], piece.nbytes)

    # Loop thread ------------------------------------------------------------------------------------------------------

    def _take(self, server: int, values: m.Values, payload: memoryview) -> None:
        if not 0 <= values.piece < len(self._pieces) or values.slot >= len(self._slots[server]):
            raise FrameError(f"values of piece {values.piece} in slot {values.slot}, of which server {server} has none")
        piece = self._pieces[values.piece]
        if not values.unchanged:
            if self._constants is not None and piece.kind != "param":
                self._constants.receive(piece, payload)
            elif self._held is not None and self._held.covers(piece):
                self._held.take(piece, values.difference, payload)
        self._arrived.hear(values)

    def _take_slot(self, server: int, slot: m.Slot, _: memoryview) -> None:
        self._slots[server].append(Segment.attach(slot.path, slot.nbytes))

    def _forget_slots(self) -> None:
        self.sent.clear()
        self._slots = [[] for _ in self._slots]

    def _allocate(self, values: m.Values, nbytes: int) -> memoryview:
        most = self._pieces[values.piece].nbytes if 0 <= values.piece < len(self._pieces) else -1
        if nbytes > most or (nbytes < most and not values.difference):
            raise unexpected(values, nbytes)
        if self._held is not None and self._held.covers(self._pieces[values.piece]):
            return memoryview(bytearray(nbytes))
        if self._constants is not None and self._pieces[values.piece].kind != "param":
            return memoryview(bytearray(nbytes))
        room = self._replica.memory(self._pieces[values.piece])
        if room is None:
            room = self._rooms.get(values.piece)
            room = memoryview(bytearray(nbytes)) if room is None or room.nbytes != nbytes else room
        self._rooms[values.piece] = room
        return room
