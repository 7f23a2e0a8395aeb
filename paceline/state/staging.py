"""Tensors on their way from devices to host memory, beside what the devices compute.

A device works behind the process that gives it its tasks. So a copy from there is only begun, on a stream of its own,
and is waited for where its values are used.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import torch
from torch import Event, Stream, Tensor
from torch.accelerator import current_stream

from paceline.state.tensors import flat

STREAMED = {"cuda", "xpu"}
"""Kinds of devices that copy beside what they compute. For others a copy waits until they are through."""

Part = tuple[Tensor, int, int]
"""Elements of a tensor in logical order, from the one number up to the other."""


def is_streamed(device: torch.device) -> bool:
    """Whether a device copies beside what it computes."""
    return device.type in STREAMED


def can_leave_early(device: torch.device) -> bool:
    """Whether gradients can leave while a backward pass brings others, without a wait for the device."""
    return device.type == "cpu" or is_streamed(device)


def pinned(numel: int, dtype: torch.dtype) -> Tensor:
    """New host memory that devices copy from and to by themselves. It may be let go of at once: PyTorch gives it to
    others only when all copies are through that were begun."""
    return torch.empty(numel, dtype=dtype, pin_memory=True)


def pinned_copy(values: Tensor) -> Tensor:
    """In memory of its own; for `copy_` to a device with `non_blocking`, which leaves it to the device."""
    return pinned(values.numel(), values.dtype).copy_(values)


class Fetched:
    """Copies of `parts`, back to back and of one dtype, as these will be when the devices have done all that they were
    given so far. Of a part that is written to before the copy `is_here`, it may hold anything."""

    def __init__(self, parts: Sequence[Part], dtype: torch.dtype) -> None:
        numel = sum(stop - start for _, start, stop in parts)
        is_beside = any(is_streamed(tensor.device) for tensor, _, _ in parts)
        self._values = pinned(numel, dtype) if is_beside else torch.empty(numel, dtype=dtype)
        self._kept = parts  # whose memory would be given to others
        self._events: list[Event] = []
        rooms = list(zip(parts, self._values.split([stop - start for _, start, stop in parts]), strict=True))
        for device in dict.fromkeys(tensor.device for tensor, _, _ in parts):
            mine = [(part, room) for part, room in rooms if part[0].device == device]
            if not is_streamed(device):
                _copy(mine, non_blocking=False)  # MPS honours non_blocking, and no event would wait for the copy
                continue
            stream = _side(device)
            stream.wait_stream(current_stream(device))
            with stream:
                _copy(mine, non_blocking=True)
            event = Event(device, blocking=True)
            event.record(stream)
            self._events.append(event)

    @property
    def is_here(self) -> bool:
        """Whether `wait` would return at once."""
        return all(event.query() for event in self._events)

    def wait(self) -> Tensor:
        """The values, flat."""
        for event in self._events:
            event.synchronize()
        self._kept = ()
        return self._values


@torch.no_grad()
def _copy(pairs: Sequence[tuple[Part, Tensor]], non_blocking: bool) -> None:
    sources, rooms = [], []
    for (tensor, start, stop), room in pairs:
        is_whole = stop - start == tensor.numel() and tensor.layout is torch.strided
        sources.append(tensor.detach() if is_whole else flat(tensor)[start:stop])
        rooms.append(room.view(tensor.shape) if is_whole else room)
    torch._foreach_copy_(rooms, sources, non_blocking=non_blocking)


@functools.cache
def _side(device: torch.device) -> Stream:
    """What copies from a device."""
    return Stream(device)
