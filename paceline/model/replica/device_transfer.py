"""Asynchronous device-to-host copies, on a side stream and through pinned memory."""

import functools
from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Event, Stream, Tensor
from torch.accelerator import current_stream

from paceline.model.tensor_bytes import flat
from paceline.utils.torch_private import foreach_copy_

STREAMED = {"cuda", "xpu"}
"""Device types that can overlap copies with computation. Copies from other devices block."""

TensorRange = tuple[Tensor, int, int]
"""A tensor, and the start and stop of a range of its flattened elements."""


def is_streamed(device: torch.device) -> bool:
    return device.type in STREAMED


def can_overlap(device: torch.device) -> bool:
    """Return whether gradients can be sent during the backward pass without synchronizing the device."""
    return device.type == "cpu" or is_streamed(device)


def pinned(numel: int, dtype: torch.dtype) -> Tensor:
    """Allocate pinned memory. It can be released at any time, because PyTorch waits for copies before reusing it."""
    return torch.empty(numel, dtype=dtype, device="cpu", pin_memory=True)


def pinned_copy(values: Tensor) -> Tensor:
    return pinned(values.numel(), values.dtype).copy_(values)


def upload(values: Tensor, target: Tensor) -> None:
    """Copy a flat CPU tensor into `target`. The host does not wait for a device that has streams."""
    is_async = is_streamed(target.device)
    target.copy_(pinned_copy(values) if is_async else values, non_blocking=is_async)


def read_all(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors on the CPU, with one wait for each device and dtype instead of one for each tensor."""
    found = list(tensors)
    groups = defaultdict(list)
    for position, tensor in enumerate(tensors):
        if not tensor.is_cpu:
            groups[tensor.device, tensor.dtype].append(position)
    for positions in groups.values():
        parts = [flat(tensors[position]) for position in positions]
        for position, part in zip(positions, torch.cat(parts).cpu().split(list(map(len, parts))), strict=True):
            found[position] = part.view(tensors[position].shape)
    return found


class HostCopy:
    """An asynchronous copy of tensor ranges into one flat host tensor, ordered after all work enqueued so far. A range
    that is modified before the copy `is_ready` has undefined contents."""

    def __init__(self, ranges: Sequence[TensorRange], dtype: torch.dtype) -> None:
        numel = sum(stop - start for _, start, stop in ranges)
        is_async = any(is_streamed(tensor.device) for tensor, _, _ in ranges)
        self._values = pinned(numel, dtype) if is_async else torch.empty(numel, dtype=dtype, device="cpu")
        self._sources = ranges  # keep their memory from being reused during the copy
        self._events: list[Event] = []
        targets = list(zip(ranges, self._values.split([stop - start for _, start, stop in ranges]), strict=True))
        for device in dict.fromkeys(tensor.device for tensor, _, _ in ranges):
            pairs = [(span, target) for span, target in targets if span[0].device == device]
            if not is_streamed(device):
                _copy(pairs, non_blocking=False)  # MPS honours non_blocking, and no event would wait for the copy
                continue
            stream = _copy_stream(device)
            stream.wait_stream(current_stream(device))
            with stream:
                _copy(pairs, non_blocking=True)
            event = Event(device)
            event.record(stream)
            self._events.append(event)

    @property
    def is_ready(self) -> bool:
        """Whether `wait` would return at once."""
        return all(event.query() for event in self._events)

    def wait(self) -> Tensor:
        """Wait for the copy and return the flat tensor."""
        for event in self._events:
            event.synchronize()
        self._sources = ()
        return self._values


@torch.no_grad()
def _copy(pairs: Sequence[tuple[TensorRange, Tensor]], non_blocking: bool) -> None:
    sources = []
    targets = []
    for (tensor, start, stop), target in pairs:
        is_whole = stop - start == tensor.numel() and tensor.layout is torch.strided
        sources.append(tensor.detach() if is_whole else flat(tensor)[start:stop])
        targets.append(target.view(tensor.shape) if is_whole else target)
    foreach_copy_(targets, sources, non_blocking=non_blocking)


@functools.cache
def _copy_stream(device: torch.device) -> Stream:
    return Stream(device)
