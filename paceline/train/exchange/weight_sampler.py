"""Hash a process's weights now and then, within a small share of the training time."""

import time
from collections.abc import Sequence

import torch
import xxhash
from torch import Tensor

from paceline.model.device_identity import describe_hardware
from paceline.model.replica.device_transfer import read_all
from paceline.model.tensor_bytes import as_bytes
from paceline.protocol import messages as m
from paceline.protocol.agreement.schedule import INTERVAL, check_number

SAMPLED_ELEMENTS = 1024
WHOLE_SHARE = 0.004
"""Hashing all elements may take this share of the time."""
BYTES_PER_S = 5e9
"""The speed of hashing, until it has been measured."""


class WeightSampler:
    """Every check hashes evenly spaced elements of each tensor, and different ones each time.

    Every first, second, fourth or further check also hashes all elements, as often as time allows. These are the same
    checks on all processes, except that a slower one leaves some out.

    Args:
        is_stepped_here: Whether each process computes its weights itself, so that its hardware may round differently.
    """

    def __init__(self, is_enabled: bool, is_stepped_here: bool) -> None:
        self._is_enabled = is_enabled
        self._is_stepped_here = is_stepped_here
        self._number = -1
        self._began: tuple[int, float] | None = None
        self._whole_s: float | None = None

    def is_due(self, steps: int) -> bool:
        return self._is_enabled and check_number(steps) > self._number

    def take(self, steps: int, tensors: Sequence[Tensor | None], versions: Sequence[int] = ()) -> m.WeightSample:
        """Make the check that is due after so many steps. A tensor that is None is not compared."""
        self._number = number = check_number(steps)
        sampled = []
        norms = []
        parts = iter(read_all([_spaced_elements(each.detach(), number) for each in tensors if each is not None]))
        for tensor in tensors:
            part = None if tensor is None else next(parts)
            sampled.append(_digest(part))
            if self._is_stepped_here:
                norms.append(0.0 if part is None or not part.is_floating_point() else float(part.float().norm()))
        large = [each if each is not None and each.numel() > SAMPLED_ELEMENTS else None for each in tensors]
        hardware = _describe_hardware(tensors) if self._is_stepped_here else ""
        return m.WeightSample(number, tuple(versions), sampled, self._hash_whole(steps, large), norms, hardware)

    def _hash_whole(self, steps: int, tensors: Sequence[Tensor | None]) -> list[int]:
        """Return the digests of all elements, or nothing if they are on a device or would take too long now."""
        now_s = time.perf_counter()
        first_steps, first_s = self._began = self._began or (steps, now_s)
        if any(each is not None and not each.is_cpu for each in tensors):
            return []  # The whole model would pass through host memory.
        if self._whole_s is None:
            self._whole_s = sum(each.numel() * each.itemsize for each in tensors if each is not None) / BYTES_PER_S
        intervals = steps // INTERVAL
        period = INTERVAL * (intervals & -intervals)  # The largest power of two that divides it.
        if not period or self._whole_s > WHOLE_SHARE * period * (now_s - first_s) / max(1, steps - first_steps):
            return []
        digests = list(map(_digest, tensors))
        self._whole_s = time.perf_counter() - now_s
        return digests


def _spaced_elements(tensor: Tensor, number: int) -> Tensor:
    if (count := tensor.numel()) <= SAMPLED_ELEMENTS or tensor.layout is not torch.strided:
        return tensor
    stride = count // SAMPLED_ELEMENTS | 1  # An even stride would often visit only a few columns.
    if tensor.is_contiguous():
        return tensor.view(-1)[number % stride :: stride].contiguous()
    return tensor[torch.unravel_index(torch.arange(number % stride, count, stride, device="cpu"), tensor.shape)]


def _digest(tensor: Tensor | None) -> int:
    """Return a hash that is 0 only for None. Its 48 bits leave room for adding the hashes of a worker's ranks."""
    return 0 if tensor is None else (xxhash.xxh3_64_intdigest(as_bytes(tensor)) >> 16) + 1


def _describe_hardware(tensors: Sequence[Tensor | None]) -> str:
    """Name everything that may change how an optimizer's step is rounded."""
    gpu = next((each.device for each in tensors if each is not None and not each.is_cpu), None)
    return describe_hardware(gpu or torch.device("cpu"))
