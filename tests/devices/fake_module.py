"""`torch.fake`, the counterpart of `torch.cuda`: several devices, each with its own name and random generator."""

import contextlib
import os
import threading
import weakref
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from tests.devices import fake_streams


class DeviceModule:
    """As with CUDA, each thread has its own current device.

    Attributes:
        capacity_bytes: Allocations beyond it fail. It is the process's, so its devices then count as its own.
            With 0, memory is neither limited nor counted.
    """

    Stream, Event = fake_streams.Stream, fake_streams.Event
    current_stream = staticmethod(fake_streams.current_stream)
    synchronize = staticmethod(fake_streams.synchronize)
    _initialized = True

    def __init__(self) -> None:
        self.count = 1
        self.free_bytes = 80 * 10**9
        self.capacity_bytes = int(os.environ.get("FAKE_DEVICE_BYTES", "0"))
        self._allocations: list[dict[int, int]] = [{} for _ in range(8)]
        self.default_generators = [torch.Generator().manual_seed(index) for index in range(8)]
        self._thread = threading.local()

    def is_available(self) -> bool:
        return True

    def is_initialized(self) -> bool:
        return True

    def _is_in_bad_fork(self) -> bool:
        return False

    def device_count(self) -> int:
        return self.count

    def current_device(self) -> int:
        return getattr(self._thread, "index", 0)

    def index_of(self, device: Any = None) -> int:
        index = device if device is None or isinstance(device, int) else torch.device(device).index
        if index is not None and index >= self.count:
            raise RuntimeError(f"invalid device ordinal {index}")
        return self.current_device() if index is None else index

    def set_device(self, device: Any) -> None:
        self._thread.index = self.index_of(device)

    @contextlib.contextmanager
    def device(self, device: Any) -> Iterator[None]:
        before = self.current_device()
        self.set_device(device)
        try:
            yield
        finally:
            self.set_device(before)

    def stream(self, stream: fake_streams.Stream | None) -> Any:
        return stream or contextlib.nullcontext()

    def get_device_properties(self, device: Any = None) -> Any:
        uuid = f"fake-{self.index_of(device)}" + (f"-{os.getpid()}" if self.capacity_bytes else "")
        return SimpleNamespace(name="test device", uuid=uuid, total_memory=self.mem_get_info(device)[1])

    def get_device_name(self, device: Any = None) -> str:
        return "test device"

    def mem_get_info(self, device: Any = None) -> tuple[int, int]:
        if self.capacity_bytes:
            return self.capacity_bytes - self.memory_allocated(device), self.capacity_bytes
        return self.free_bytes, 80 * 10**9

    def memory_allocated(self, device: Any = None) -> int:
        return sum(self._allocations[self.index_of(device)].values())

    memory_reserved = memory_allocated

    def allocate(self, storage: torch.UntypedStorage, index: int) -> None:
        """Count a storage as a device's memory until it is freed."""
        allocations = self._allocations[index]
        if id(storage) in allocations:
            return
        free, total = self.mem_get_info(index)
        if storage.nbytes() > free:
            what = f"fake:{index} is out of memory: {storage.nbytes()} bytes are needed, and {free} of {total} are free"
            raise torch.OutOfMemoryError(what)
        allocations[id(storage)] = storage.nbytes()
        weakref.finalize(storage, allocations.pop, id(storage))

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.float16, torch.bfloat16]

    def get_rng_state(self, device: Any = None) -> Tensor:
        return self.default_generators[self.index_of(device)].get_state()

    def set_rng_state(self, state: Tensor, device: Any = None) -> None:
        self.default_generators[self.index_of(device)].set_state(state)

    def manual_seed(self, seed: int) -> None:
        self.default_generators[self.current_device()].manual_seed(seed)

    def manual_seed_all(self, seed: int) -> None:
        for generator in self.default_generators:
            generator.manual_seed(seed)

    @contextlib.contextmanager
    def drawing(self, index: int) -> Iterator[None]:
        """Let the CPU's kernels draw from a device's generator."""
        own, host = self.default_generators[index], torch.default_generator
        before = host.get_state()
        host.set_state(own.get_state())
        try:
            yield
        finally:
            own.set_state(host.get_state())
            host.set_state(before)


class _GeneratorType(type):
    def __call__(cls, device: Any = "cpu") -> Any:
        return torch._C.Generator("cpu" if torch.device(device).type == "fake" else device)

    def __instancecheck__(cls, instance: Any) -> bool:
        return isinstance(instance, torch._C.Generator)

    def __getattr__(cls, name: str) -> Any:
        return getattr(torch._C.Generator, name)


class Generator(metaclass=_GeneratorType):
    """Replaces `torch.Generator`, which a backend in Python cannot extend. The device's kernels take the CPU's kind."""


module = DeviceModule()


def install() -> None:
    """Connect the functions that PyTorch would forward to a backend in C++."""
    torch.Generator = Generator  # type: ignore[misc, assignment]
    torch._C._accelerator_setDeviceIndex = module.set_device  # type: ignore[assignment]
    torch._C._accelerator_isAllocatorInitialized = lambda: False
    torch._C._accelerator_getDeviceIndex = module.current_device
    torch._C._accelerator_getDefaultGenerator = module.default_generators.__getitem__  # type: ignore[assignment]
    torch._C._accelerator_synchronizeDevice = module.synchronize  # type: ignore[assignment]
    torch._C._accelerator_getStream = module.current_stream  # type: ignore[assignment]
