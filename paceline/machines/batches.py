"""Give all machines the same batches and random states, without a round trip for each batch.

Every machine reads the data itself. The leader sends a small batch along with its hash, so the others need not answer.
`turns/rotation.py` decides which machine then computes the batch.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paceline.model import trees
from paceline.model.serialization import state_dicts
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.tensor_bytes import as_bytes
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop import same_inputs
from paceline.split.loop.client import SplitClient
from paceline.split.loop.in_flight_batches import SplitInFlightBatches
from paceline.store.events.event_log import EventLog
from paceline.train import rng_state

OFFER_BYTES = 128 << 10
"""Sending a batch of up to this size takes less time than asking whether another machine has the same."""


class MachinesBatches(SplitInFlightBatches):
    """Tracks the batches of a machine. A plain loop gets its batches from `receive`, and a library's from `align`."""

    _mesh: LinkMesh

    def __init__(self, client: SplitClient, log: EventLog) -> None:
        super().__init__(client, log)
        self._offers = BatchOffers()
        self._sent_random_states: tuple[object, ...] = ()

    def receive(self, batch: Any, examples: int | None, grant: int | None, order_digest: str) -> Any:
        mesh = self._mesh
        is_settled = not (self.model_calls.passes or any(each.reached for each in self.history.batches))
        own = self._describe(batch, examples, order_digest)
        if is_settled or mesh.backlog.is_accumulating:  # The next pooling is soon enough for the observations.
            if mesh.size == len(self._readers):
                return self._add_pooled(batch, [own[0]], grant)
            offer = self._offers.offer(batch) if mesh.is_leader else None
            first, offer = mesh.broadcast([own, offer], name="the next batch")
            if offer is not None:
                batch = self._offers.adopt(offer, batch, own[2] != first[2], own[3] != first[3])
                return self._add_pooled(batch, [first[0]], grant)
        return self._receive_together(batch, own, grant)

    def align(self, batch: Any) -> Any:
        mesh = self._mesh
        if mesh.size == len(self._readers):
            return batch
        own = self._hashes(batch)
        offer = self._offers.offer(batch) if mesh.is_leader else None
        states = self._changed_random_states(mesh.meetings.may_have_drawn)
        mesh.meetings.may_have_drawn = False
        first, offer, states = mesh.broadcast([own, offer, states], name="the next batch")
        self._adopt_random_states(states)
        if offer is not None:
            return self._offers.adopt(offer, batch, own[0] != first[0], own[1] != first[1])
        return self._aligned(batch, *zip(*mesh.all_gather("the next batch", own), strict=True))

    def share_random_states(self) -> None:
        """Give all machines the leader's states, which code under a main-process guard may have advanced."""
        self._adopt_random_states(self._mesh.broadcast(self._encode_random_states(), name="the next epoch"))

    def _changed_random_states(self, are_needed: bool) -> bytes:
        """Return the leader's states if it has drawn since the last batch, because it may have done so alone."""
        if not self._mesh.is_leader:
            return b""
        now = rng_state.fingerprint(rng_state.states(with_devices=self.model_calls.have_like_devices))
        has_changed = now != self._sent_random_states
        self._sent_random_states = now
        return self._encode_random_states() if has_changed or are_needed else b""

    def _encode_random_states(self) -> bytes:
        if not self._mesh.is_leader:
            return b""
        states = rng_state.states(with_devices=self.model_calls.have_like_devices)
        return state_dicts.EncodedState(states, "the random states").to_bytes()

    def _adopt_random_states(self, encoded: bytes) -> None:
        if encoded and not self._mesh.is_leader:
            rng_state.restore(state_dicts.from_bytes(encoded))


class BatchOffers:
    """The leader's small batches and its random states, which the other machines can adopt without asking."""

    def __init__(self) -> None:
        self._sent_states: object = None
        self._received_states = b""

    def offer(self, batch: Any) -> tuple[bytes, bytes] | None:
        """Encode a small batch. The random states are often larger, so they are included only if they have changed."""
        tensors = trees.dense_tensors(batch)
        if sum(each.nbytes for each in tensors) > OFFER_BYTES:
            return None
        states = same_inputs.host_states()
        earlier = self._sent_states
        numpy = [each.tobytes() if isinstance(each, np.ndarray) else each for each in trees.walk(states["numpy"])]
        self._sent_states = bytes(as_bytes(states["torch"])), numpy, states["python"]
        changed = b"" if self._sent_states == earlier else EncodedState(states, "batch").to_bytes()
        return EncodedState(tensors, "batch").to_bytes(), changed

    def adopt(self, offered: Sequence[bytes], batch: Any, has_other_batch: bool, has_other_rng: bool) -> Any:
        """Take what differs from the leader's offer, and return the batch. Call this for every offer."""
        tensors, states = offered
        self._received_states = states or self._received_states
        if has_other_rng:
            rng_state.restore(state_dicts.from_bytes(self._received_states))
        return same_inputs.with_tensors(batch, state_dicts.from_bytes(tensors)) if has_other_batch else batch
