"""Average the gradients that count towards a step's clipping norm without belonging to the stepping optimizer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from paceline.exchange.groups.base import Group
from paceline.exchange.groups.state_broadcast import broadcast_bytes
from paceline.exchange.groups.step_metadata import StepMetadata, total_weight


def listing(gradients: Mapping[str, Tensor]) -> bytes:
    """Encode the name, length and element size of each flat gradient."""
    return msgspec.msgpack.encode([(name, len(gradient), gradient.itemsize) for name, gradient in gradients.items()])


def squared_norm(group: Group, rows: Sequence[StepMetadata], gradients: Mapping[str, Tensor]) -> float:
    """Return the squared L2 norm of the weighted average. Every member calls this, also one without gradients.

    Raises:
        Broken: A member has failed.
    """
    sources = {row.co_clipped: rank for rank, row in enumerate(rows) if row.co_clipped}
    if not sources:
        return 0.0
    own = listing(gradients)
    listings: list[bytes | memoryview] = [own]
    if len({row.co_clipped for row in rows}) > 1:
        listings = [broadcast_bytes(group, source, own if source == group.rank else b"") for source in sources.values()]
    entries = sorted({tuple(entry) for each in listings for entry in msgspec.msgpack.decode(each)})
    dtype = torch.float64 if any(itemsize == 8 for _, _, itemsize in entries) else torch.float32
    lengths = [length for _, length, _ in entries]
    total = torch.zeros(sum(lengths), dtype=dtype, device=group.device)
    share = rows[group.rank].weight / total_weight(rows)
    for (name, length, _), view in zip(entries, total.split(lengths), strict=True):
        if share and name in gradients and len(gradients[name]) == length:
            view.copy_(gradients[name]).mul_(share)
    group.begin(total)
    group.finish()
    return float(torch.linalg.vector_norm(total, dtype=torch.float64)) ** 2
