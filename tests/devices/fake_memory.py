"""The test device's memory and kernels: each operation is the CPU's, on CPU memory that is labelled as the device's."""

import contextlib
import ctypes
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from tests.devices.fake_module import module
from tests.devices.fake_streams import Flight, address, books, invalid, synchronize

CPU = torch.device("cpu")
DLPACK_EXTERNAL_DEVICE = 12

KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
"""The CPU's kernels for views only change a tensor's metadata, so they suit any device."""

WAITS = {"_local_scalar_dense", "equal", "is_nonzero", "nonzero", "masked_select", "_unique2"}
"""Operations whose result the host must know."""


def pinned(numel: int, dtype: torch.dtype) -> Tensor:
    memory = torch.empty(numel, dtype=dtype, device=CPU)
    books.pinned.add(address(memory))
    return memory


def is_on_device(thing: Any) -> bool:
    return isinstance(thing, Tensor) and thing.device.type == "fake"


def seen_by_cpu(tensor: Tensor) -> Tensor:
    """Return a CPU tensor over the same memory."""
    storage = tensor.untyped_storage()
    raw = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    found = torch.empty(0, dtype=tensor.dtype, device=CPU)
    found.set_(raw, tensor.storage_offset(), tensor.size(), tensor.stride())
    found.owner = tensor  # type: ignore[attr-defined]  # It keeps the memory alive.
    return found


def _seen_by_device(tensor: Tensor, index: int) -> Tensor:
    """Return a tensor of a device over the same memory, which it keeps alive."""
    if module.capacity_bytes:
        module.allocate(tensor.untyped_storage(), index)
    capsule = torch._C._to_dlpack(tensor)
    get = ctypes.pythonapi.PyCapsule_GetPointer
    get.restype, get.argtypes = ctypes.c_void_p, (ctypes.py_object, ctypes.c_char_p)
    (ctypes.c_int32 * 2).from_address(get(capsule, b"dltensor") + 8)[:] = DLPACK_EXTERNAL_DEVICE, index
    return torch._C._from_dlpack(capsule)


def map_nested(change: Callable[[Any], Any], thing: Any) -> Any:
    if isinstance(thing, tuple | list):
        return type(thing)(map_nested(change, one) for one in thing)
    return change(thing)


@functools.cache
def _names(op: Any) -> tuple[list[str], set[str], set[str]]:
    """Return the names of an operation's arguments, of those that are tensors, and of those that it writes to."""
    arguments = op._schema.arguments
    tensors = {a.name for a in arguments if str(a.type) in ("Tensor", "Optional[Tensor]")}
    return [a.name for a in arguments], tensors, {a.name for a in arguments if a.alias_info and a.alias_info.is_write}


def _run(op: Any, *args: Any, **kwargs: Any) -> Any:
    names, tensors, written = _names(op)
    own: dict[int, Tensor] = {}
    aliases: dict[int, Tensor] = {}
    changed: list[Tensor] = []
    requested: list[int] = []

    def to_cpu(name: str, thing: Any) -> Any:
        if isinstance(thing, torch.device):
            requested.append(module.index_of(thing))
            return CPU
        if isinstance(thing, bool | int | float | complex) and name in tensors:
            return torch.tensor(thing, dtype=torch.float64 if isinstance(thing, float) else None, device=CPU)
        if not isinstance(thing, Tensor):
            return thing
        if not is_on_device(thing):
            if thing.dim() and name != "indices":
                raise RuntimeError(f"{op}: expected all tensors to be on the same device")
            return thing
        if id(thing) not in aliases:
            gets_size = name in written and not thing.numel()
            aliases[id(thing)] = torch.empty(0, dtype=thing.dtype, device=CPU) if gets_size else seen_by_cpu(thing)
            own[id(aliases[id(thing)])] = thing
        if name in written:
            changed.append(thing)
        return aliases[id(thing)]

    ready = {
        name: map_nested(functools.partial(to_cpu, name), thing)
        for name, thing in (*zip(names, args, strict=False), *kwargs.items())
    }
    if len(used := {tensor.device.index for tensor in own.values()}) > 1:
        raise RuntimeError(f"{op}: expected all tensors to be on the same device, but found devices {sorted(used)}")
    index = [*requested, *used, module.current_device()][0]
    task = books.do(own.values(), changed)
    if op._schema.name.removeprefix("aten::") in WAITS:
        synchronize()

    def to_device(thing: Any) -> Any:
        if not isinstance(thing, Tensor):
            return thing
        if id(thing) in own:
            return own[id(thing)]
        base = next((tensor for tensor in own.values() if address(tensor) == address(thing) != 0), None)
        if base is not None:
            return _as_strided(base, thing.size(), thing.stride(), thing.storage_offset())
        found = _seen_by_device(thing, index)
        books.made([found], task)
        return found

    with module.drawing(index) if torch.Tag.nondeterministic_seeded in op.tags else contextlib.nullcontext():
        found = op(*[ready.pop(name) for name in names[: len(args)]], **ready)
    for tensor in changed:
        if not tensor.numel() and (now := aliases[id(tensor)]).numel():
            there = _seen_by_device(now, index)
            place = there.untyped_storage(), there.storage_offset(), there.size(), there.stride()
            torch.ops.aten.set_.source_Storage_storage_offset.redispatch(KEYS, tensor, *place)
            books.made([tensor], task)
        elif tensor.numel() and (now := aliases[id(tensor)]).shape != tensor.shape:  # A loss shrinks its output.
            place = tensor.untyped_storage(), now.storage_offset(), now.size(), now.stride()
            torch.ops.aten.set_.source_Storage_storage_offset.redispatch(KEYS, tensor, *place)
    return map_nested(to_device, found)


def _as_strided(tensor: Tensor, size: Any, stride: Any, storage_offset: Any = None) -> Tensor:
    return torch.ops.aten.as_strided.default.redispatch(KEYS, tensor, size, stride, storage_offset)


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    """Implement all copies from, to and on the device."""
    from_device, to_device = is_on_device(source), is_on_device(target)
    stream, task = books.do([source] if from_device else [], [target] if to_device else [])
    values = seen_by_cpu(source) if from_device else source
    room = seen_by_cpu(target) if to_device else target
    if from_device and to_device:
        room.copy_(values)
        return target
    books.counts.host_bytes[source.dtype] += source.numel() * source.itemsize
    if not non_blocking:
        synchronize()
        room.copy_(values)
    elif to_device:
        room.copy_(values)
        if address(source) in books.pinned:
            books.flights.append(Flight(source, source.clone(), stream, task))
    else:
        arrived = room.clone().copy_(values)
        room.copy_(invalid(room))
        books.flights.append(Flight(target, arrived, stream, task, address(source)))
    return target


def _run_quantized(name: str, *args: Any) -> Any:
    return _run(getattr(torch.ops.bitsandbytes, name).default, *args)


def _convolution(*args: Any) -> Any:
    return _run(torch.ops.aten.convolution.default, *args)


def _convolution_backward(gradient: Tensor, x: Tensor, weight: Tensor, *args: Any) -> Any:
    *others, mask = args
    bias = [weight.size(0)] if mask[2] else None
    return _run(torch.ops.aten.convolution_backward.default, gradient, x, weight, bias, *others, mask)


def _is_shallow_copy_allowed(one: Tensor, other: Tensor) -> bool:
    """`model.to(device)` keeps the parameter objects only if this holds, as it does between the CPU and CUDA."""
    return one.layout == other.layout and not (one.is_meta or other.is_meta)


def _copy_storage(storage: Any, device: torch.device) -> Any:
    values = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return values.to(device, copy=True).untyped_storage()


def _allocate_storages_as_tensors() -> None:
    """`copy.deepcopy` and `torch.load` would ask for the device's allocator, which only C++ can provide."""
    clone, to, resize = torch.UntypedStorage.clone, torch.UntypedStorage.to, torch.UntypedStorage.resize_

    def clone_storage(self: Any) -> Any:
        return _copy_storage(self, self.device) if self.device.type == "fake" else clone(self)

    def move_storage(self: Any, *, device: Any, **options: Any) -> Any:
        is_fake = torch.device(device).type == "fake"
        return _copy_storage(self, torch.device(device)) if is_fake else to(self, device=device, **options)

    def resize_storage(self: Any, size: int) -> Any:
        """FSDP frees and reallocates its gathered parameters. Here they keep their memory."""
        return self if self.device.type == "fake" and size <= self.nbytes() else resize(self, size)

    for name, method in (("clone", clone_storage), ("to", move_storage), ("resize_", resize_storage)):
        setattr(torch.UntypedStorage, name, method)


def _default_to_the_current_device() -> None:
    """In C++, the current device of a backend that is written in Python is always the first."""
    original = Tensor.to

    def with_index(each: Any) -> Any:
        lacks_index = isinstance(each, str | torch.device) and str(each) == "fake"
        return torch.device("fake", module.current_device()) if lacks_index else each

    @functools.wraps(original)
    def to(self: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return original(self, *map(with_index, args), **{key: with_index(each) for key, each in kwargs.items()})

    Tensor.to = to  # type: ignore[method-assign, assignment]


def register() -> list[torch.library.Library]:
    """Register the kernels, which last as long as the returned libraries."""
    everything, some = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    everything.fallback(_run, "PrivateUse1")
    everything.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    some.impl("as_strided", _as_strided, "PrivateUse1")
    for overload in (torch.ops.aten.set_.source_Storage, torch.ops.aten.set_.source_Storage_storage_offset):
        some.impl(overload, functools.partial(overload.redispatch, KEYS), "PrivateUse1")
    some.impl("_copy_from", _copy_from, "PrivateUse1")
    some.impl("_has_compatible_shallow_copy_type", _is_shallow_copy_allowed, "PrivateUse1")
    some.impl("convolution_overrideable", _convolution, "PrivateUse1")
    some.impl("convolution_backward_overrideable", _convolution_backward, "PrivateUse1")
    _allocate_storages_as_tensors()
    _default_to_the_current_device()
    # As on a GPU, each of these is one kernel. The library's versions for unknown devices need large temporaries.
    quantized = torch.library.Library("bitsandbytes", "IMPL")
    for name in ("quantize_4bit", "dequantize_4bit"):
        quantized.impl(name, functools.partial(_run_quantized, name), "PrivateUse1")
    return [everything, some, quantized]
