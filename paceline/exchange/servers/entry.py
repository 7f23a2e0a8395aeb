"""How a worker's initial values become everybody's, where servers have them."""

from __future__ import annotations

from collections.abc import Sequence

from paceline.client.client import Client
from paceline.protocol import messages as m
from paceline.state.replica import Replica


def upload(client: Client, replica: Replica, indices: Sequence[int]) -> None:
    """Send the values of these pieces to their shards."""
    pieces, values = [replica.layout.pieces[index] for index in indices], replica.values
    client.tell_shards([(piece.shard, piece.index, m.Init(piece.index), values(piece)) for piece in pieces])
