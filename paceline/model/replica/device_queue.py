"""Measure how long an accelerator works on the kernels that the host has queued."""

import math
from collections.abc import Iterable

import torch
from torch import Tensor

from paceline.model.replica import device_transfer


class DeviceQueue:
    """The queues of some accelerators. `mark` their ends, and ask for `backlog_s` later.

    A device with streams is timed without a wait: an event on an idle stream completes at once, and one on the current
    stream completes after the queued kernels.
    """

    def __init__(self, devices: Iterable[torch.device]) -> None:
        self.devices = list(devices)
        self.has_events = all(map(device_transfer.is_streamed, self.devices))
        self._idle_streams = {each: device_transfer.Stream(each) for each in self.devices if self.has_events}
        self._marks: list[tuple[torch.Event, torch.Event]] = []

    @classmethod
    def of(cls, tensors: Iterable[Tensor]) -> DeviceQueue | None:
        """Return the queues of the accelerators that hold these tensors, or None if there are none."""
        devices = [each for each in dict.fromkeys(t.device for t in tensors) if each.type not in ("cpu", "meta")]
        return cls(devices) if devices else None

    def drain(self) -> None:
        """Wait until all queued kernels have run."""
        self.mark()
        for _, end in self._marks:
            end.synchronize()
        for device in () if self.has_events else self.devices:
            torch.accelerator.synchronize(device)
        self._marks = []

    def mark(self) -> None:
        """Note the current end of each queue."""
        self._marks = []
        for device, idle_stream in self._idle_streams.items():
            now, end = (device_transfer.Event(device, enable_timing=True) for _ in range(2))
            now.record(idle_stream)
            end.record(device_transfer.current_stream(device))
            self._marks.append((now, end))

    def backlog_s(self) -> float:
        """Return how long after `mark` the devices reached it: infinity if they have not yet, and 0 without a mark."""
        marks = self._marks
        self._marks = []
        if not all(end.query() for _, end in marks):
            return math.inf
        return max([0.0, *(now.elapsed_time(end) / 1000 for now, end in marks if now.query())])
