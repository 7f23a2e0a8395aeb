"""What a rank keeps from one gradient sum to the next: the codec, and the error feedback."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from paceline.codecs import parse, sums
from paceline.sums.residuals import Residuals
from paceline.sums.schedule import slice_count


class Compression:
    """One rank's state for a series of `PeerSum`s. Its owner tells `residuals` which of them an optimizer has applied.

    Attributes:
        name: The codec's name, which may be "none".
        codec: The codec.
        residuals: By a leaf's index and the number of its slice, what the codec has rounded off.
    """

    def __init__(self, name: str = "none") -> None:
        self.residuals = Residuals()
        self._place: list[int] | None = None
        """The rank and the number of ranks for which the residuals were made."""
        self.use(name)

    def use(self, name: str) -> None:
        """Compress the following sums with this codec. All ranks change it between the same two sums."""
        self.name = name
        self.codec = parse(name)
        self._applies: dict[int, bool] = {}
        if self.is_exact:
            self.residuals.clear()  # They would be stale by the next compressed sum.

    @property
    def is_exact(self) -> bool:
        return self.name == "none"

    @property
    def sent_share(self) -> float:
        """The share of a large float32 gradient's bytes that the codec sends."""
        large = torch.empty(1024, 1024, device="meta")
        return sums.sent_bytes(self.name, [large]) / large.nbytes

    def applies(self, index: int, leaf: Tensor) -> bool:
        """Return whether the codec compresses the gradient of the leaf with this index."""
        if index not in self._applies:
            self._applies[index] = sums.compresses(self.codec, leaf)
        return self._applies[index]

    def take_place(self, rank: int, size: int) -> None:
        """Drop the residuals if they were made for other slices, as after a resume on more or fewer machines."""
        if self._place is None and slice_count(size) > 1:
            self.residuals.cut_whole_terms(rank, size)
        elif self._place not in (None, [rank, size]):
            self.residuals.clear()
        self._place = [rank, size]

    def state_dict(self) -> dict[str, Any]:
        return {"place": self._place, **self.residuals.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        place = state.get("place")  # The all-reduce of release 0.4.0 saved none, and residuals of whole terms.
        self._place = None if place is None else list(place)
        self.residuals.load_state_dict(state)
