"""Send a script's edits of weights and optimizer state to the parameter servers."""

from __future__ import annotations

from paceline.exchange.client.connection import Client, ShardFrame
from paceline.exchange.servers.frozen_tensors import FrozenTensors
from paceline.exchange.servers.optimizer_state import RemoteOptimizerState
from paceline.model.replica.cpu import Replica
from paceline.protocol import messages as m


class EditSender:
    """Finds and sends one worker's edits. The shards apply them only when the coordinator says so."""

    def __init__(self, replica: Replica, state: RemoteOptimizerState, client: Client, frozen: FrozenTensors) -> None:
        self._frozen = frozen
        self._replica = replica
        self.state = state
        self._client = client

    def send(self, buffers: bool = False) -> bool:
        """Send edits, and return whether any differ on the servers. Buffers normally go with the gradient."""
        edits = list(self._replica.edits(buffers))
        frames: list[ShardFrame] = []
        for chunk, loaded, values in edits:
            if not self._frozen.is_unchanged(chunk, values[: len(chunk.slices)]):
                self._frozen.mark_edited(chunk)
                frames.append((chunk.shard, chunk.index, m.EditWeights(chunk.index, loaded), values))
        for chunk, entries, payload in self.state.changes():
            frames.append((chunk.shard, chunk.index, m.EditOptimizerState(chunk.index, entries), payload))
        self._client.send_to_shards(frames)
        answers = [self._client.wait_for(m.EditReceived) for _ in frames]
        self._replica.accept_edits([chunk for chunk, _, _ in edits])
        return any(answer.differs for answer in answers)
