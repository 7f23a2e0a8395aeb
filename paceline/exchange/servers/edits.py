"""What a script changes in its model and its optimizer's state between steps, on its way to the shards."""

from __future__ import annotations

from paceline.client.client import Client, ToShard
from paceline.exchange.servers.constants import Constants
from paceline.exchange.servers.optimizer_state import OptimizerState
from paceline.protocol import messages as m
from paceline.state.replica import Replica


class Edits:
    """Finds the changes of one worker. The shards hold them back until the sequencer hears of them."""

    def __init__(self, replica: Replica, state: OptimizerState, client: Client, constants: Constants) -> None:
        self._constants = constants
        self._replica = replica
        self.state = state
        self._client = client

    def hand_in(self, buffers: bool = False) -> bool:
        """Give the shards what was changed since it came; buffers only on demand, as contributions bring them. Whether
        there is anything, which a contribution is to say."""
        edits = list(self._replica.edits(buffers))
        frames: list[ToShard] = []
        for piece, loaded, values in edits:
            if not self._constants.is_unchanged(piece, values[: len(piece.slices)]):
                self._constants.note_edit(piece)
                frames.append((piece.shard, piece.index, m.Edit(piece.index, loaded), values))
        for piece, entries, payload in self.state.changes():
            frames.append((piece.shard, piece.index, m.EditState(piece.index, entries), payload))
        self._client.tell_shards(frames)
        answers = [self._client.wait_for(m.Edited) for _ in frames]
        self._replica.keep([piece for piece, _, _ in edits])
        return any(answer.differs for answer in answers)
