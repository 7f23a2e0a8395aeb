"""The test device's order of work: streams, events, a clock, and counts of what the host waits for and copies.

Kernels run at once, but their dependencies are tracked to expose the races that a real device would have:

- A device-to-host copy reads as all one bits (NaN) until the host waits for it, or if its source was modified.
- Overwriting pinned memory during a copy from it raises `OrderError`, at the latest in `books.check`.
- So does using a tensor that another stream may not have written yet.
"""

import contextlib
import itertools
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

Seen = dict[int, int]
"""The number of tasks that are known to be done, by stream. The entry `CLOCK` is the time at which they end."""

CLOCK = -1


class OrderError(AssertionError):
    """On a real device this may go wrong."""


def merge(seen: Seen, others: Seen) -> None:
    for stream, count in list(others.items()):
        seen[stream] = max(seen.get(stream, 0), count)


def seconds_left(seen: Seen) -> float:
    return max(0.0, (seen.get(CLOCK, 0) - time.monotonic_ns()) / 1e9)


class Stream:
    """Replaces `torch.Stream`."""

    _numbers = itertools.count()
    stream_id = device_index = device_type = 0  # FSDP passes these to an operator that does nothing.

    def __init__(self, _device: Any = None, priority: int = 0) -> None:
        self.number = next(self._numbers)
        self.seen: Seen = {}

    def wait_stream(self, other: Stream) -> None:
        merge(self.seen, other.seen)

    def wait_event(self, event: Event) -> None:
        merge(self.seen, event.seen)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self) -> None:
        books.wait(dict(self.seen))

    def is_capturing(self) -> bool:
        return False

    def __enter__(self) -> None:
        _entered().append(self)

    def __exit__(self, *_: object) -> None:
        _entered().pop()


class Event:
    """Replaces `torch.Event`. Unless it is for timing, the first `query` always returns False."""

    def __init__(self, _device: Any = None, *, blocking: bool = False, enable_timing: bool = False) -> None:
        self.seen: Seen = {}
        self._was_asked = enable_timing
        self._time_ns = 0

    def record(self, stream: Stream | None = None) -> None:
        self.seen = dict((stream or current_stream()).seen)
        self._time_ns = max(time.monotonic_ns(), self.seen.get(CLOCK, 0))

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def query(self) -> bool:
        is_done, self._was_asked = self._was_asked and not seconds_left(self.seen), True
        if is_done:
            books.learn(self.seen)
        return is_done

    def synchronize(self) -> None:
        books.wait(self.seen)

    def elapsed_time(self, end: Event) -> float:
        """Return the milliseconds on the device until `end`. As with CUDA, both events must be complete."""
        if seconds_left(self.seen) or seconds_left(end.seen):
            raise RuntimeError("both events must be completed before calculating elapsed time")
        return (end._time_ns - self._time_ns) / 1e6


@dataclass(eq=False)
class Flight:
    """An unfinished copy between `host` memory and the device. `values` will arrive there, or were there at first."""

    host: Tensor
    values: Tensor
    stream: int
    task: int
    source: int = 0
    """The address on the device, for a copy to the host."""

    def land(self) -> None:
        if self.source:
            self.host.copy_(self.values)
        elif not torch.equal(_bits(self.host), _bits(self.values)):
            raise OrderError("host memory was overwritten before it was copied to the device")


@dataclass
class Counts:
    """The host's waits by the line of paceline that caused them, and the bytes to and from the host by dtype."""

    waits: Counter[str] = field(default_factory=Counter)
    host_bytes: Counter[torch.dtype] = field(default_factory=Counter)


@dataclass
class Books:
    """What has happened on this process's devices.

    `known` is what the host knows to be done. `waits` has the stack of each wait during a backward pass.
    """

    known: Seen = field(default_factory=dict)
    written: dict[int, tuple[int, int]] = field(default_factory=dict)
    flights: list[Flight] = field(default_factory=list)
    pinned: set[int] = field(default_factory=set)
    waits: list[str] = field(default_factory=list)
    counts: Counts = field(default_factory=Counts)
    errors: list[BaseException] = field(default_factory=list)
    lock: Any = field(default_factory=threading.RLock)

    def do(self, reads: Iterable[Tensor], writes: Iterable[Tensor]) -> tuple[int, int]:
        """Record a task on the current stream that uses these tensors of the device."""
        with self.lock:
            stream = current_stream()
            merge(stream.seen, self.known)
            task = stream.number, stream.seen.get(stream.number, 0) + 1
            for tensor in (*reads, *writes):
                other, count = self.written.get(address(tensor), task) if tensor.numel() else task
                if stream.seen.get(other, 0) < count and other != stream.number:
                    raise OrderError(f"stream {stream.number} uses what stream {other} may not have written yet")
            stream.seen[stream.number] = task[1]
            for tensor in writes:
                self.written[address(tensor)] = task
                for flight in self.flights:
                    if flight.source == address(tensor) and stream.seen.get(flight.stream, 0) < flight.task:
                        flight.values = invalid(flight.values)
            return task

    def made(self, tensors: Iterable[Tensor], task: tuple[int, int]) -> None:
        """Record that a task has created these tensors."""
        with self.lock:
            self.written.update((address(tensor), task) for tensor in tensors)

    def wait(self, seen: Seen) -> None:
        """Block the host until these tasks are done. It counts as a wait unless the host knew that already."""
        if not all(self.known.get(stream, 0) >= count for stream, count in seen.items()):
            self.counts.waits[_caller()] += 1
            if torch._C._current_graph_task_id() >= 0:
                self.waits.append("".join(traceback.format_stack(limit=12)))
        while left_s := seconds_left(seen):
            time.sleep(left_s)
        self.learn(seen)

    def learn(self, seen: Seen) -> None:
        with self.lock:
            merge(self.known, seen)
            done = [flight for flight in self.flights if self.known.get(flight.stream, 0) >= flight.task]
            self.flights = [flight for flight in self.flights if flight not in done]
            for flight in done:
                flight.land()

    def check(self) -> None:
        """Complete all copies, and raise any error of a hook."""
        with self.lock:
            if self.errors:
                raise self.errors.pop(0)
            flights, self.flights = self.flights, []
            for flight in flights:
                flight.land()


books = Books()
_default = Stream()
_streams = threading.local()


def _entered() -> list[Stream]:
    found: list[Stream] = vars(_streams).setdefault("entered", [])
    return found


def current_stream(_device: Any = None) -> Stream:
    return _entered()[-1] if _entered() else _default


def synchronize(_device: Any = None) -> None:
    current_stream().synchronize()


def queue_work(seconds: float) -> None:
    """Enqueue a kernel that takes this long, and return at once."""
    seen = current_stream().seen
    seen[CLOCK] = max(time.monotonic_ns(), seen.get(CLOCK, 0)) + int(seconds * 1e9)


@contextlib.contextmanager
def counting() -> Iterator[Counts]:
    """Count the waits and copies of this process during the block."""
    books.counts = counts = Counts()
    try:
        yield counts
    finally:
        books.counts = Counts()


def address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def invalid(like: Tensor) -> Tensor:
    ones = torch.full((like.numel() * like.itemsize,), 255, dtype=torch.uint8, device="cpu")
    return ones.view(like.dtype).view(like.shape)


def _bits(tensor: Tensor) -> Tensor:
    return tensor.contiguous().view(-1).view(torch.uint8)


def _caller() -> str:
    """Return the innermost line of paceline on the stack, apart from helpers that only forward a call."""
    frame: Any = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("paceline.") and not module.endswith(("tensor_bytes", "device_transfer")):
            is_script = module.startswith(("paceline.run", "paceline.train.patches"))
            return "script" if is_script else f"{module.removeprefix('paceline.')}:{frame.f_lineno}"
        frame = frame.f_back
    return "script"
