"""The error feedback of a sum whose terms grow from pass to pass, as DDP's do when they accumulate."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.codecs.feedback_limit import PERSISTENCE, TOLERATED_FALL
from paceline.codecs.residuals import Carried, Key, Residual, Residuals, possibly_true


class WaitingResiduals(Residuals):
    """Residuals whose withheld part waits for a term that is large enough to carry it.

    Without `no_sync`, DDP sums the accumulated gradient in every pass. The first term of a step is then far smaller
    than the last one of the previous step, whose residual can return only a few passes later.

    A tensor has one waiting part, which the next withheld part replaces. It is neither rolled back nor saved.
    """

    def __init__(self) -> None:
        super().__init__()
        self._waiting: dict[Key | None, Residual] = {}

    def carry(self, keys: Sequence[Key | None], terms: Sequence[Tensor]) -> tuple[list[Tensor | None], Tensor]:
        carried = self._limit(keys, terms)
        # An infinite norm marks a tensor for which nothing waits.
        nothing = carried.norms.new_full((), torch.inf)
        waiting_norms = torch.stack([self._waiting[k].source_norm if k in self._waiting else nothing for k in keys])
        are_released = TOLERATED_FALL * carried.norms > waiting_norms
        values = list(carried.values)
        for index in possibly_true(are_released):
            waiting = self._waiting.get(keys[index])
            if waiting is not None and (own := values[index]) is not None:
                values[index] = torch.addcmul(own, waiting.values, are_released[index])

        self._withhold(keys, carried, waiting_norms.masked_fill(are_released, torch.inf), are_released)
        released_norms = waiting_norms.masked_fill(~are_released, 0.0)
        return values, torch.maximum(carried.next_norms, PERSISTENCE * released_norms)

    def _withhold(
        self, keys: Sequence[Key | None], carried: Carried, waiting_norms: Tensor, are_released: Tensor
    ) -> None:
        """Let the parts wait that the terms have not carried, and mark those that have been released."""
        are_withheld = carried.factors < 1
        norms = torch.where(are_withheld, carried.source_norms, waiting_norms)
        for index in possibly_true(are_withheld | are_released):
            residual = carried.found[index]
            own = carried.values[index]
            if residual is None or own is None:
                continue
            values = residual.values - own
            if (earlier := self._waiting.get(keys[index])) is not None:
                values = torch.where(are_withheld[index], values, earlier.values)
            self._waiting[keys[index]] = Residual(values, norms[index])

    def clear(self) -> None:
        super().clear()
        self._waiting = {}
