"""What a divided pass costs beyond its share of the work."""

import contextlib
import time
from collections.abc import Iterator

from msgspec import Struct

from paceline.split.link_mesh import LinkMesh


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


class Tally:
    """Adds up the cost of one of the script's calls.

    Attributes:
        is_open: Whether the model's own code is running on the whole batch.
        bodies: The calls that were divided.
    """

    def __init__(self, mesh: LinkMesh) -> None:
        self.is_open = False
        self.reason = ""
        self.bodies = self.joins = self.norm_exchanges = 0
        self.joined_bytes = self.body_s = 0.0
        self._mesh = mesh
        self._began_s = self._busy_s()

    def _busy_s(self) -> float:
        return time.perf_counter() - self._mesh.waited_s

    @contextlib.contextmanager
    def in_body(self) -> Iterator[None]:
        began_s = self._busy_s()
        yield
        self.body_s += self._busy_s() - began_s

    def add_join(self, nbytes: float) -> None:
        self.joins = self.joins + 1
        self.joined_bytes = self.joined_bytes + nbytes

    def cost(self) -> DivisionCost:
        """Return the cost of a call that has just ended, in which all machines have had equal shares."""
        whole_s = max(0.0, self._busy_s() - self._began_s - self.body_s)
        share = whole_s / (whole_s + self._mesh.size * self.body_s)
        return DivisionCost(share, self.joined_bytes, self.joins + self.bodies - 1, self.norm_exchanges, self.reason)
