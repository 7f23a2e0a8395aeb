"""The error feedback of a compressed gradient sum, which leaves out what the program has not applied."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from paceline.codecs import feedback_limit
from paceline.codecs.sums import RESIDUAL_DTYPE
from paceline.utils.torch_private import foreach_mul

Key = tuple[int, int]
"""The index of a leaf, and the number of its slice."""


class Residual(NamedTuple):
    """The flat `values` that compression has rounded off a term, and their source norm for `feedback_limit`."""

    values: Tensor
    source_norm: Tensor


def is_reset(parameter: Tensor) -> bool:
    """Return whether a parameter's gradient is as `zero_grad` leaves it. Unless it is None, the host waits."""
    return parameter.grad is None or not parameter.grad.any()


class Residuals:
    """Holds what compression has rounded off one member's terms, so that its next terms can include it.

    A finished sum calls `propose`. The optimizer's step then calls `commit`, and a skipped step `roll_back`, so that
    nothing of a rejected gradient reaches a later step. For what these calls do not show, such as clipping, `carry`
    keeps each residual in proportion to its term. The tensors are never changed in place.
    """

    def __init__(self) -> None:
        self._committed: dict[Key, Residual] = {}
        self._pending: dict[Key, Residual] = {}
        self._read_loss_scale: Callable[[], float] | None = None
        self._loss_scale = 1.0
        """The factor by which the gradients behind the residuals were scaled."""

    @property
    def pending_indices(self) -> set[int]:
        return {index for index, _ in self._pending}

    def carry(self, keys: Sequence[Key | None], terms: Sequence[Tensor]) -> tuple[list[Tensor | None], Tensor]:
        """Return what to add to the terms of a bucket. The host does not wait for an accelerator.

        Args:
            keys: The key of each term, or None for a term that must get no residual.
            terms: The flat terms, which have one dtype and device.

        Returns:
            Each term's residual if it has one, and the source norms of the residuals that the sum will leave.
        """
        norms = feedback_limit.norms(terms)
        found = list(map(self._find, keys, terms))
        zero = norms.new_zeros(())
        source_norms = torch.stack([zero if each is None else each.source_norm for each in found])
        factors, next_norms = feedback_limit.limit(source_norms, norms)
        values = [None if each is None else each.values for each in found]
        # On an accelerator, finding the few factors below 1 would make the host wait.
        shrinking = (factors < 1).nonzero()[:, 0].tolist() if factors.is_cpu else range(len(factors))
        for index in shrinking:
            if (whole := values[index]) is not None:
                values[index] = whole * factors[index]
        return values, next_norms

    def _find(self, key: Key | None, term: Tensor) -> Residual | None:
        """Return a residual on its term's device. One that was saved for another size is ignored."""
        found = None if key is None else self._pending.get(key, self._committed.get(key))
        if found is None or len(found.values) != len(term):
            return None
        if found.values.device == found.source_norm.device == term.device:
            return found
        return Residual(found.values.to(term.device), found.source_norm.to(term.device))

    def propose(self, residuals: Mapping[Key, Residual]) -> None:
        """Take the residuals of a finished sum. A further sum of the same step continues from them."""
        self._pending.update(residuals)

    def commit(self, indices: Container[int] | None = None, passes: int = 1) -> None:
        """Keep the proposed residuals of these tensors, by default of all.

        Args:
            passes: The number of passes over which their last terms had accumulated, if each pass is summed. The next
                term holds only one pass, and `carry` must not take that for the end of a spike.
        """
        for key, (values, source_norm) in self._take_pending(indices).items():
            self._committed[key] = Residual(values, source_norm if passes == 1 else source_norm / passes)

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
            for device in {each.values.device for each in residuals.values()}:
                keys = [key for key, each in residuals.items() if each.values.device == device]
                kept = foreach_mul([residuals[key].values for key in keys], condition.to(device, RESIDUAL_DTYPE))
                for key, values in zip(keys, kept, strict=True):
                    residuals[key] = residuals[key]._replace(values=values)

    def cut_whole_terms(self, rank: int, size: int) -> None:
        """Give each slice of an average among `size` ranks its part of the saved residuals of whole terms."""
        whole_terms = self._committed
        self._committed = {}
        for (index, _), (values, source_norm) in whole_terms.items():
            for part, piece in enumerate(values.tensor_split(size)):
                # A rank's own slice held the error of the average, multiplied by the number of ranks.
                residual = piece / size if part == rank else piece
                self._committed[index, part] = Residual(residual, source_norm / size)

    def join_slices(self, indices: Iterable[int], size: int, part: int) -> None:
        """Turn these leaves' residuals of `size` slices, which release 0.4.0 has saved, into one with this number."""
        for index in indices:
            if (index, size - 1) in self._committed:
                keys = [(index, each) for each in range(size)]
                values, norms = zip(*(self._committed.pop(key) for key in keys if key in self._committed), strict=True)
                self._committed[index, part] = Residual(torch.cat(values), torch.stack(norms).norm())

    def _take_pending(self, indices: Container[int] | None) -> dict[Key, Residual]:
        keys = [key for key in self._pending if indices is None or key[0] in indices]
        return {key: self._pending.pop(key) for key in keys}

    # The loss scale ---------------------------------------------------------------------------------------------------

    def follow_loss_scale(self, read: Callable[[], float]) -> None:
        """Take the function that returns the loss scale. Its first result must be that of the residuals so far."""
        if self._read_loss_scale is None:
            self._loss_scale = read()
        self._read_loss_scale = read

    def rescale(self) -> None:
        """Bring the residuals to the current loss scale. Call this once before a sum's first `carry`."""
        if self._read_loss_scale is None or (scale := self._read_loss_scale()) == self._loss_scale:
            return
        factor = scale / self._loss_scale if self._loss_scale else 0.0
        self._loss_scale = scale
        for residuals in filter(None, (self._committed, self._pending)):
            values = foreach_mul([each.values for each in residuals.values()], factor)
            norms = foreach_mul([each.source_norm for each in residuals.values()], factor)
            residuals.update(zip(list(residuals), map(Residual, values, norms), strict=True))

    # Checkpoints ------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the committed residuals at the current loss scale, with which a resumed script continues."""
        self.rescale()
        norms = [each.source_norm for each in self._committed.values()]
        return {
            "keys": [list(key) for key in self._committed],
            "residuals": [each.values for each in self._committed.values()],
            "source_norms": torch.stack([each.to(norms[0].device) for each in norms]) if norms else [],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # The checkpoints of earlier releases have no norms, so their residuals return in full.
        norms = state.get("source_norms", torch.zeros(len(state["keys"]), dtype=torch.float32, device="cpu"))
        self._committed = dict(zip(map(tuple, state["keys"]), map(Residual, state["residuals"], norms), strict=True))
        self._pending = {}
        self._read_loss_scale = None  # The script restores its scaler too, and the next step names it again.
