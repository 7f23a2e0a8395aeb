"""Let a script read and edit optimizer state that lives on the parameter servers."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.links.transport import BufferPool
from paceline.model.layout import Chunk
from paceline.model.replica.cpu import Replica
from paceline.model.serialization.optimizer_state import State, concat_states, pack, slice_state, unpack
from paceline.model.spec import StateEntry
from paceline.protocol import messages as m
from paceline.train.exchange.checkpoint_restore import shaped_state

Packed = tuple[tuple[StateEntry, ...], bytes]


class RemoteOptimizerState:
    """Fetches `optimizer.state` on first access after a step, and finds the script's edits at the next step.

    State that an optimizer already has at `prepare` counts as an edit.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], replica: Replica, client: Client) -> None:
        self._optimizers = optimizers
        self._replica = replica
        self._client = client
        self._elementwise = [optimizer.elementwise for optimizer in replica.spec.optimizers]
        self._chunks = [chunk for chunk in replica.layout.chunks if chunk.kind == "param"]
        self._fetched: dict[int, Packed] | None = {} if any(map(_has_stepped, optimizers)) else None
        self._pool = BufferPool()
        self._arrived: list[tuple[m.OptimizerState, memoryview]] = []
        client.route(m.OptimizerState, self._on_state, self._arrived.clear, lambda _, nbytes: self._pool.take(nbytes))

    def _on_state(self, _: int, message: m.OptimizerState, payload: memoryview) -> None:
        self._arrived.append((message, payload))

    def fetch(self, optimizer_index: int) -> defaultdict[Tensor, Any]:
        """Load the servers' current state into the script's optimizer, and return it."""
        self._client.retry(self._fetch)
        return self._optimizers[optimizer_index].state

    def invalidate(self) -> None:
        """Drop the fetched state."""
        self._fetched = None
        for optimizer in self._optimizers:
            optimizer.state = defaultdict(dict)

    def _fetch(self) -> None:
        if self._fetched is not None:
            return
        self._client.send(m.FetchOptimizerState())
        self._client.wait(lambda: len(self._arrived) >= len(self._chunks))
        self.invalidate()
        self._fetched = {}
        slices: dict[int, list[tuple[int, State]]] = {}
        for message, payload in self._arrived:
            self._fetched[message.chunk] = (message.entries, bytes(payload))
            chunk = self._replica.layout.chunks[message.chunk]
            for position, state in unpack(message.entries, payload).items():
                where = chunk.slices[position]
                slices.setdefault(where.tensor, []).append((where.start, state))
        self._arrived.clear()
        for tensor, found in sorted(slices.items()):
            parameter = self._replica.parameter(tensor)
            optimizer_index = self._replica.spec.tensors[tensor].optimizer_index
            state = concat_states([state for _, state in sorted(found, key=lambda one: one[0])])
            self._optimizers[optimizer_index].state[parameter] = shaped_state(
                state, parameter, self._elementwise[optimizer_index]
            )

    def changes(self) -> list[tuple[Chunk, tuple[StateEntry, ...], list[memoryview]]]:
        """Return the packed state of the chunks that the script has edited, and drop the fetched state."""
        if self._fetched is None:
            return []
        changed = []
        for chunk in self._chunks:
            entries, payload = pack(self._slice_states(chunk))
            if self._fetched.get(chunk.index) != (entries, b"".join(payload)):
                changed.append((chunk, entries, payload))
        self.invalidate()
        return changed

    def _slice_states(self, chunk: Chunk) -> dict[int, State]:
        states: dict[int, State] = {}
        for position, part in enumerate(chunk.slices):
            state = self._optimizers[chunk.optimizer_index].state.get(self._replica.parameter(part.tensor))
            if state:
                states[position] = slice_state(state, part.start, part.stop, self._elementwise[chunk.optimizer_index])
        return states


def _has_stepped(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer has state beyond what its constructor creates."""
    return any("step" not in state or bool(state["step"]) for state in optimizer.state.values())
