"""The error feedback of a compressed gradient sum, which counts only the gradients that an optimizer has applied."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Any

from torch import Tensor

from paceline.codecs.sums import RESIDUAL_DTYPE
from paceline.torch_private import foreach_mul

Key = tuple[int, int]
"""The index of a tensor or a bucket, and the number of its slice."""


class Residuals:
    """Holds what compression has rounded off one member's terms, so that its next terms can include it.

    A finished sum calls `propose`. The optimizer's step then calls `commit`, and a skipped step `roll_back`, so that
    nothing of a rejected gradient reaches a later step. The tensors are never changed in place.
    """

    def __init__(self) -> None:
        self._committed: dict[Key, Tensor] = {}
        self._pending: dict[Key, Tensor] = {}
        self._read_loss_scale: Callable[[], float] | None = None
        self._loss_scale = 1.0
        """The factor by which the gradients behind the residuals were scaled."""

    @property
    def pending_indices(self) -> set[int]:
        return {index for index, _ in self._pending}

    def get(self, key: Key, term: Tensor) -> Tensor | None:
        """Return the residual to add to a flat term. One that was saved for another size is ignored."""
        found = self._pending.get(key, self._committed.get(key))
        if found is None or len(found) != len(term):
            return None
        return found if found.device == term.device else found.to(term.device)

    def propose(self, residuals: Mapping[Key, Tensor]) -> None:
        """Take the residuals of a finished sum. A further sum of the same step continues from them."""
        self._pending.update(residuals)

    def commit(self, indices: Container[int] | None = None) -> None:
        """Keep the proposed residuals of these tensors, by default of all."""
        self._committed.update(self._take_pending(indices))

    def roll_back(self, indices: Container[int] | None = None) -> None:
        """Return to the residuals of the last step that was applied, for these tensors or by default for all."""
        self._take_pending(indices)

    def clear(self) -> None:
        """Forget all residuals, which loses one step's rounding error."""
        self._committed = {}
        self._pending = {}

    def clear_unless(self, condition: Tensor) -> None:
        """Forget all residuals unless a boolean scalar is true. The host does not wait for an accelerator's scalar."""
        if condition.is_cpu:
            if not condition:
                self.clear()
            return
        for residuals in (self._committed, self._pending):
            for device in {each.device for each in residuals.values()}:
                keys = [key for key, each in residuals.items() if each.device == device]
                kept = foreach_mul([residuals[key] for key in keys], condition.to(device, RESIDUAL_DTYPE))
                residuals.update(zip(keys, kept, strict=True))

    def _take_pending(self, indices: Container[int] | None) -> dict[Key, Tensor]:
        keys = [key for key in self._pending if indices is None or key[0] in indices]
        return {key: self._pending.pop(key) for key in keys}

    # The loss scale ---------------------------------------------------------------------------------------------------

    def follow_loss_scale(self, read: Callable[[], float]) -> None:
        """Take the function that returns the loss scale. Its first result must be that of the residuals so far."""
        if self._read_loss_scale is None:
            self._loss_scale = read()
        self._read_loss_scale = read

    def rescale(self) -> None:
        """Bring the residuals to the current loss scale. Call this once before a sum's first `get`."""
        if self._read_loss_scale is None or (scale := self._read_loss_scale()) == self._loss_scale:
            return
        factor = scale / self._loss_scale if self._loss_scale else 0.0
        self._loss_scale = scale
        for residuals in filter(None, (self._committed, self._pending)):
            residuals.update(zip(list(residuals), foreach_mul(list(residuals.values()), factor), strict=True))

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the committed residuals at the current loss scale, with which a resumed script continues."""
        self.rescale()
        return {"keys": [list(key) for key in self._committed], "residuals": list(self._committed.values())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._committed = dict(zip(map(tuple, state["keys"]), state["residuals"], strict=True))
        self._pending = {}
        self._read_loss_scale = None  # The script restores its scaler too, and the next step names it again.
