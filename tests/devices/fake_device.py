"""A fake accelerator: CPU memory behind PyTorch's PrivateUse1 backend, with streams and events.

It executes synchronously, but tracks dependencies to expose the races that a real device would have:

- A device-to-host copy reads as all one bits (NaN) until the host waits for it, or if its source was modified.
- Overwriting pinned memory during a copy from it raises `OrderError`, at the latest in `check`.
- So does using a tensor that another stream may not have written yet.
- `waits` counts host synchronizations during backward passes.

`install` registers the device as "fake", and makes paceline use its streams.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import threading
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from paceline.model.replica import device_transfer

CPU = torch.device("cpu")
EXTERNAL_DEVICE = 12
"""What DLPack calls it."""

KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
"""For what the CPU does to a tensor's place in its memory, whatever that is."""

WAITS = {"_local_scalar_dense", "equal", "is_nonzero", "nonzero", "masked_select", "_unique2"}
"""Operations whose result the process must know."""


class OrderError(AssertionError):
    """On a real device this may go wrong."""


Seen = dict[int, int]
"""How many tasks are known to be done, by stream."""


def merge(seen: Seen, others: Seen) -> None:
    for stream, count in others.items():
        seen[stream] = max(seen.get(stream, 0), count)


class Stream:
    """In place of `torch.Stream`."""

    _numbers = itertools.count()

    def __init__(self, _device: Any = None) -> None:
        self.number = next(self._numbers)
        self.seen: Seen = {}

    def wait_stream(self, other: Stream) -> None:
        merge(self.seen, other.seen)

    def __enter__(self) -> None:
        _entered().append(self)

    def __exit__(self, *_: object) -> None:
        _entered().pop()


class Event:
    """In place of `torch.Event`. It is not done when it is asked first."""

    def __init__(self, _device: Any = None, *, blocking: bool = False) -> None:
        self._seen: Seen = {}
        self._was_asked = False

    def record(self, stream: Stream) -> None:
        self._seen = dict(stream.seen)

    def query(self) -> bool:
        if self._was_asked:
            books.learn(self._seen)
        is_done, self._was_asked = self._was_asked, True
        return is_done

    def synchronize(self) -> None:
        books.wait(self._seen)


@dataclass(eq=False)
class Flight:
    """A copy between `host` memory and the device, which may not be through: `values` are to come there, or were there
    when it began."""

    host: Tensor
    values: Tensor
    stream: int
    task: int
    source: int = 0
    """The device's memory, where it is one to the host."""

    def land(self) -> None:
        if self.source:
            self.host.copy_(self.values)
        elif not torch.equal(_bits(self.host), _bits(self.values)):
            raise OrderError("host memory was overwritten before it was copied to the device")


@dataclass
class Books:
    """What has happened on the device. `known` is what this process knows to be done."""

    known: Seen = field(default_factory=dict)
    written: dict[int, tuple[int, int]] = field(default_factory=dict)
    flights: list[Flight] = field(default_factory=list)
    pinned: set[int] = field(default_factory=set)
    waits: list[str] = field(default_factory=list)
    errors: list[BaseException] = field(default_factory=list)
    lock: Any = field(default_factory=threading.RLock)

    def do(self, reads: Iterable[Tensor], writes: Iterable[Tensor]) -> tuple[int, int]:
        """A task on the current stream, with tensors of the device."""
        with self.lock:
            stream = current_stream()
            merge(stream.seen, self.known)
            task = stream.number, stream.seen.get(stream.number, 0) + 1
            for tensor in (*reads, *writes):
                other, count = self.written.get(_memory(tensor), task)
                if stream.seen.get(other, 0) < count and other != stream.number:
                    raise OrderError(f"stream {stream.number} uses what stream {other} may not have written yet")
            stream.seen[stream.number] = task[1]
            for tensor in writes:
                self.written[_memory(tensor)] = task
                for flight in self.flights:
                    if flight.source == _memory(tensor) and stream.seen.get(flight.stream, 0) < flight.task:
                        flight.values = _nothing(flight.values)
            return task

    def made(self, tensors: Iterable[Tensor], task: tuple[int, int]) -> None:
        """A task has given new tensors."""
        with self.lock:
            self.written.update((_memory(tensor), task) for tensor in tensors)

    def wait(self, seen: Seen) -> None:
        """This process waits, unless it knows already."""
        is_known = all(self.known.get(stream, 0) >= count for stream, count in seen.items())
        if not is_known and torch._C._current_graph_task_id() >= 0:
            self.waits.append("".join(traceback.format_stack(limit=12)))
        self.learn(seen)

    def learn(self, seen: Seen) -> None:
        with self.lock:
            merge(self.known, seen)
            done = [flight for flight in self.flights if self.known.get(flight.stream, 0) >= flight.task]
            self.flights = [flight for flight in self.flights if flight not in done]
            for flight in done:
                flight.land()

    def check(self) -> None:
        """All copies are through now. Raises what a hook has raised."""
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
    if not hasattr(_streams, "entered"):
        _streams.entered = []
    found: list[Stream] = _streams.entered
    return found


def current_stream(_device: Any = None) -> Stream:
    return _entered()[-1] if _entered() else _default


def pinned(numel: int, dtype: torch.dtype) -> Tensor:
    memory = torch.empty(numel, dtype=dtype)
    books.pinned.add(_memory(memory))
    return memory


# The device's memory --------------------------------------------------------------------------------------------------


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def _bits(tensor: Tensor) -> Tensor:
    return tensor.contiguous().view(-1).view(torch.uint8)


def _nothing(like: Tensor) -> Tensor:
    return torch.full((like.numel() * like.itemsize,), 255, dtype=torch.uint8).view(like.dtype).view(like.shape)


def _is_on_device(thing: Any) -> bool:
    return isinstance(thing, Tensor) and thing.device.type == "fake"


def _seen_by_cpu(tensor: Tensor) -> Tensor:
    """The same memory."""
    storage = tensor.untyped_storage()
    raw = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    found = torch.empty(0, dtype=tensor.dtype)
    found.set_(raw, tensor.storage_offset(), tensor.size(), tensor.stride())
    found.owner = tensor  # type: ignore[attr-defined]  # whose memory it is
    return found


def _seen_by_device(tensor: Tensor) -> Tensor:
    """The same memory, which lasts as long as this tensor."""
    capsule = torch._C._to_dlpack(tensor)
    get = ctypes.pythonapi.PyCapsule_GetPointer
    get.restype, get.argtypes = ctypes.c_void_p, (ctypes.py_object, ctypes.c_char_p)
    ctypes.c_int32.from_address(get(capsule, b"dltensor") + 8).value = EXTERNAL_DEVICE
    return torch._C._from_dlpack(capsule)


def _all(change: Callable[[Any], Any], thing: Any) -> Any:
    """Change what is in a thing, as deep as operations have it."""
    if isinstance(thing, tuple | list):
        return type(thing)(_all(change, one) for one in thing)
    return change(thing)


@functools.cache
def _names(op: Any) -> tuple[list[str], set[str], set[str]]:
    """Of an operation's arguments; and those which are a tensor, and which it writes to."""
    arguments = op._schema.arguments
    tensors = {a.name for a in arguments if str(a.type) in ("Tensor", "Optional[Tensor]")}
    return [a.name for a in arguments], tensors, {a.name for a in arguments if a.alias_info and a.alias_info.is_write}


def _run(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Any operation: that of the CPU on the same memory."""
    names, tensors, written = _names(op)
    own: dict[int, Tensor] = {}
    aliases: dict[int, Tensor] = {}
    changed: list[Tensor] = []

    def to_cpu(name: str, thing: Any) -> Any:
        if isinstance(thing, torch.device):
            return CPU
        if isinstance(thing, bool | int | float | complex) and name in tensors:
            return torch.tensor(thing, dtype=torch.float64 if isinstance(thing, float) else None)
        if not isinstance(thing, Tensor):
            return thing
        if not _is_on_device(thing):
            if thing.dim() and "index" not in op.__name__:
                raise RuntimeError(f"{op}: expected all tensors to be on the same device")
            return thing
        if id(thing) not in aliases:
            gets_size = name in written and not thing.numel()
            aliases[id(thing)] = torch.empty(0, dtype=thing.dtype) if gets_size else _seen_by_cpu(thing)
            own[id(aliases[id(thing)])] = thing
        if name in written:
            changed.append(thing)
        return aliases[id(thing)]

    ready = {
        name: _all(functools.partial(to_cpu, name), thing)
        for name, thing in (*zip(names, args, strict=False), *kwargs.items())
    }
    task = books.do(own.values(), changed)
    if op._schema.name.removeprefix("aten::") in WAITS:
        books.wait(dict(current_stream().seen))

    def to_device(thing: Any) -> Any:
        if not isinstance(thing, Tensor):
            return thing
        if id(thing) in own:
            return own[id(thing)]
        base = next((tensor for tensor in own.values() if _memory(tensor) == _memory(thing) != 0), None)
        if base is not None:
            return _as_strided(base, thing.size(), thing.stride(), thing.storage_offset())
        found = _seen_by_device(thing)
        books.made([found], task)
        return found

    found = op(*[ready.pop(name) for name in names[: len(args)]], **ready)
    for tensor in changed:
        if not tensor.numel() and (now := aliases[id(tensor)]).numel():
            there = _seen_by_device(now)
            place = there.untyped_storage(), there.storage_offset(), there.size(), there.stride()
            torch.ops.aten.set_.source_Storage_storage_offset.redispatch(KEYS, tensor, *place)
            books.made([tensor], task)
    return _all(to_device, found)


def _as_strided(tensor: Tensor, size: Any, stride: Any, storage_offset: Any = None) -> Tensor:
    return torch.ops.aten.as_strided.default.redispatch(KEYS, tensor, size, stride, storage_offset)


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    """All copies from, to and on the device."""
    from_device, to_device = _is_on_device(source), _is_on_device(target)
    stream, task = books.do([source] if from_device else [], [target] if to_device else [])
    values = _seen_by_cpu(source) if from_device else source
    room = _seen_by_cpu(target) if to_device else target
    if from_device and to_device:
        room.copy_(values)
    elif not non_blocking:
        books.wait(dict(current_stream().seen))
        room.copy_(values)
    elif to_device:
        room.copy_(values)
        if _memory(source) in books.pinned:
            books.flights.append(Flight(source, source.clone(), stream, task))
    else:
        arrived = room.clone().copy_(values)
        room.copy_(_nothing(room))
        books.flights.append(Flight(target, arrived, stream, task, _memory(source)))
    return target


def _convolution(*args: Any) -> Any:
    return _run(torch.ops.aten.convolution.default, *args)


def _convolution_backward(gradient: Tensor, x: Tensor, weight: Tensor, *args: Any) -> Any:
    *others, mask = args
    bias = [weight.size(0)] if mask[2] else None
    return _run(torch.ops.aten.convolution_backward.default, gradient, x, weight, bias, *others, mask)


class Guard(torch._C._acc.DeviceGuard):
    """What PyTorch asks for the kind of device, also on the way out of a hook that has raised. It would end the process
    there; so that error is taken off, and `check` raises it."""

    def type_(self) -> Any:
        try:
            ctypes.pythonapi.Py_IsInitialized()  # which raises what was raised
        except BaseException as error:
            books.errors.append(error)
        return torch._C._autograd.DeviceType.PrivateUse1


_libraries: list[torch.library.Library] = []


def install() -> torch.device:
    """Once a process; the device."""
    if not _libraries:
        _setup_privateuseone_for_python_backend("fake", device_guard=Guard())
        everything, some = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
        _libraries.extend([everything, some])
        everything.fallback(_run, "PrivateUse1")
        some.impl("as_strided", _as_strided, "PrivateUse1")
        some.impl("_copy_from", _copy_from, "PrivateUse1")
        some.impl("convolution_overrideable", _convolution, "PrivateUse1")
        some.impl("convolution_backward_overrideable", _convolution_backward, "PrivateUse1")
        device_transfer.STREAMED.add("fake")
        device_transfer.Stream, device_transfer.Event = Stream, Event  # type: ignore[misc, assignment]
        device_transfer.current_stream, device_transfer.pinned = current_stream, pinned  # type: ignore[assignment]
    return torch.device("fake", 0)
