"""Average the gradients that count towards a step's clipping norm without belonging to the stepping optimizer."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from paceline.client.connection import Client
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of, from_bytes
from paceline.policies.core import Key
from paceline.protocol import messages as m


def send_co_clipped(client: Client, optimizer_index: int, step: int, gradients: Mapping[str, Tensor]) -> None:
    """Send flat gradients to server 0. They share a link with the step's announcement, so they arrive before it."""
    for name, gradient in gradients.items():
        for number, chunk in enumerate(gradient.split(m.CHUNK_BYTES // gradient.itemsize)):
            client.send_to_server(
                0, m.CoClipped(optimizer_index, step, name, number, dtype_name(chunk.dtype)), [as_bytes(chunk)]
            )


class CoClippedStore:
    """Holds such gradients on a server until their contribution is applied or dropped."""

    def __init__(self) -> None:
        self._chunks: dict[Key, dict[tuple[str, int, int], Tensor]] = {}

    def add(self, rank: int, incarnation: int, message: m.CoClipped, payload: memoryview) -> None:
        """Keep a worker's chunk."""
        dtype = dtype_of(message.dtype)
        chunk = from_bytes(payload, dtype, [payload.nbytes // dtype.itemsize])
        key = rank, incarnation, message.optimizer_index, message.step
        self._chunks.setdefault(key, {})[message.name, message.number, len(chunk)] = chunk

    def squared_norm(self, terms: Iterable[tuple[Key, float, float]]) -> float:
        """Return the squared L2 norm of the weighted sum over an update's contributions."""
        held = [(self._chunks[key], coefficient) for key, coefficient, _ in terms if key in self._chunks]
        squared = 0.0
        for place in sorted({place for chunks, _ in held for place in chunks}):
            total = sum(chunks[place].double() * coefficient for chunks, coefficient in held if place in chunks)
            squared += float(torch.linalg.vector_norm(total)) ** 2
        return squared

    def drop(self, keys: Iterable[Key]) -> None:
        """Free the gradients of these contributions."""
        for key in keys:
            self._chunks.pop(key, None)
