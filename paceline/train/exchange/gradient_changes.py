"""Detect changes to gradients that were sent during backward, usually without reading their memory.

Identity and version counters reveal most changes. Writes through `.data` or NumPy bypass them, so a gradient that is
exposed in this way is copied and compared. If no patch reports such access, every gradient is copied.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from paceline.model import dirty_tracking
from paceline.model.tensor_bytes import flat, same_bytes
from paceline.utils.torch_private import address_of, get_version, storage_use_count

UNSHARED = 2
"""The use count of a storage that has one tensor, including the reference of the query."""


class SentGradient:
    """A gradient as it was when sent. A CPU sender can pass its own flat `copy` of the elements from `start` on."""

    def __init__(self, gradient: Tensor, copy: Tensor | None = None, start: int = 0) -> None:
        self.gradient = gradient  # kept, so that no other tensor gets its identity
        self._version = get_version(gradient)
        self._copy = copy
        self._start = start

    def keep(self) -> None:
        """Copy the gradient, because writes to it can no longer be tracked."""
        if self._copy is None:
            self._copy = flat(self.gradient).clone()

    def is_changed(self, now: Tensor | None) -> bool:
        if now is not self.gradient or get_version(now) != self._version:
            return True
        if (copy := self._copy) is None:
            return False
        if now.layout is not torch.strided or not now.is_contiguous() or now.is_conj() or now.numel() != copy.numel():
            now = flat(now)[self._start : self._start + copy.numel()]
        if now.dtype != copy.dtype or now.device != copy.device:
            now = now.to(copy)
        if copy.is_cpu:
            return not same_bytes(copy, now)
        now = flat(now)
        return now.shape != copy.shape or not bool(((copy == now) | ((copy != copy) & (now != now))).all())


class SentGradients:
    """Sent gradients by parameter index, for senders that keep no copy of their own."""

    def __init__(self) -> None:
        self._sent: dict[int, SentGradient] = {}

    def record(self, index: int, gradient: Tensor) -> None:
        sent = self._sent[index] = SentGradient(gradient)
        if not dirty_tracking.is_access_reported or storage_use_count(_memory(gradient)) > UNSHARED:
            sent.keep()
        else:
            _watched[_memory(gradient)] = sent

    def is_changed(self, gradients: Sequence[tuple[int, Tensor | None]]) -> bool:
        """Return whether any of these gradients differs from the one that was sent."""
        return any(
            gradient is not None if index not in self._sent else self._sent[index].is_changed(gradient)
            for index, gradient in gradients
        )

    def clear(self) -> None:
        for sent in self._sent.values():
            _watched.pop(_memory(sent.gradient), None)
        self._sent.clear()


_watched: dict[int, SentGradient] = {}
"""The sent gradients of all workers in this process, by storage."""


def _memory(tensor: Tensor) -> int:
    return int(address_of(tensor.untyped_storage()))


def on_exposed(tensor: Tensor) -> None:
    """Record that the script accesses a tensor through `.data` or NumPy."""
    if not _watched or is_lazy(tensor) or tensor.layout is not torch.strided:
        return
    if (sent := _watched.get(_memory(tensor))) is not None:
        sent.keep()


def forget_watched() -> None:
    """Release the gradients of workers that have left in the middle of a step."""
    _watched.clear()
