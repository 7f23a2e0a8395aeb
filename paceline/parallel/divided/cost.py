"""What a divided pass costs beyond its share of the work."""

from __future__ import annotations

from msgspec import Struct


class DivisionCost(Struct, frozen=True):
    """A forward and backward pass over the whole batch. The default describes a model that is divided in one piece.

    Attributes:
        whole_share: The share of the model's time that every machine spends on all rows.
        joined_bytes: The activations and gradients that are joined inside the model, for all rows together.
        joins: How often the machines wait for each other to join those.
        norm_exchanges: How often they wait for the statistics of batch norm.
        reason: Why the model is not divided in one piece.
    """

    whole_share: float = 0.0
    joined_bytes: float = 0.0
    joins: int = 0
    norm_exchanges: int = 0
    reason: str = ""
