"""Detect which tensors of a model a script has written to since they were received.

An in-place operation raises a tensor's version counter, but a write through `.data` does not. The patched `.data`
therefore returns views of one alias, which share a counter. Without the patch, all parameters are hashed in each step.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any
from weakref import WeakValueDictionary, ref

import torch
import xxhash
from torch import Tensor, nn

from paceline.model.tensor_bytes import as_bytes, same_bytes
from paceline.utils.torch_private import DisableTorchFunction, TensorBase, get_version, own_buffers, version_or_zero

PLAIN_DATA: Any = vars(TensorBase)["data"]

WINDOW = 16_384
"""The number of elements that each step checks for untracked writes."""

WriteStamp = tuple[int, ...]
"""A tensor's identity or address, and its write counters."""

is_access_reported = False
"""Whether `train.patches` reports all uses of `.data` and `.numpy()`."""


class Alias:
    """The base of a parameter's `.data` views. `writes` counts assignments and writes that hashing has found."""

    def __init__(self, parameter: Tensor) -> None:
        self.values: Tensor = PLAIN_DATA.__get__(parameter)
        self.writes = 0
        self.exposed_hash: int | None = None
        """Is set while the script may write through a NumPy view, which raises no counter."""
        self._register()

    def _register(self) -> None:
        if type(self.values) is Tensor and self.values.layout is torch.strided:
            _by_address[self.values.data_ptr()] = self

    def check_exposed(self) -> None:
        """Count a change since the last hash as a write."""
        before = self.exposed_hash
        self.exposed_hash = xxhash.xxh3_128_intdigest(as_bytes(self.values))
        self.writes += before not in (None, self.exposed_hash)

    def on_assigned(self, parameter: Tensor) -> None:
        """Record an assignment to `.data`. In `p.data += 1`, the memory stays the same."""
        is_moved = self.values.data_ptr() != parameter.data_ptr() or self.values.shape != parameter.shape
        # An 8-bit layer of bitsandbytes assigns the same memory to its weight in every call.
        self.writes += is_moved or type(parameter).__name__ != "Int8Params"
        if is_moved:
            self.values = PLAIN_DATA.__get__(parameter)
            self._register()


aliases: WeakValueDictionary[int, Alias] = WeakValueDictionary()
"""The alias of each tracked parameter, by identity."""

_by_address: WeakValueDictionary[int, Alias] = WeakValueDictionary()


def on_numpy(tensor: Tensor) -> None:
    """If this tensor is a tracked parameter, hash it from now until its next weights arrive."""
    if type(tensor) in (Tensor, nn.Parameter) and tensor.is_floating_point() and tensor.layout is torch.strided:
        alias = _by_address.get(address := tensor.data_ptr())
        if alias is None or not address:
            return
        # The entry may be of a weight that has moved. A trial would take this look at it for a kernel's access.
        with DisableTorchFunction():
            is_tracked = alias.values.data_ptr() == address
        if is_tracked:
            alias.check_exposed()


class DirtyTracker:
    """Tracks writes to `parameters`, and to the tensors that the functions in `buffers` return."""

    def __init__(self, parameters: Sequence[nn.Parameter], buffers: Sequence[Callable[[], Tensor | None]]) -> None:
        self._parameters = parameters
        self._buffers = buffers
        self._aliases = [aliases.get(id(parameter)) or Alias(parameter) for parameter in parameters]
        self._hashes: list[int] | None = None if is_access_reported else []
        if self._hashes is None:
            aliases.update((id(p), alias) for p, alias in zip(parameters, self._aliases, strict=True))
        self._clean = [self.stamp(i) for i in range(len(parameters))]
        self._clean_buffers = [self._buffer_stamp(i) for i in range(len(buffers))]
        self._trained = [p for p in parameters if p.device.type == "cpu" and p.is_contiguous() and p.numel()]
        self._turn = 0
        self._window: tuple[nn.Parameter, int, Tensor] | None = None

    def mark_clean(self, index: int) -> None:
        self._aliases[index].exposed_hash = None
        self._clean[index] = self.stamp(index)

    def mark_buffer_clean(self, index: int) -> None:
        self._clean_buffers[index] = self._buffer_stamp(index)

    def clean_stamp(self, index: int) -> WriteStamp:
        """Return the parameter's stamp at the last `mark_clean`."""
        return self._clean[index]

    def is_dirty(self, index: int) -> bool:
        """Return whether the parameter was written or reassigned since `mark_clean`."""
        return self._clean[index] != self.stamp(index)

    def sample(self) -> None:
        """Remember values for `untracked_write`: a window that moves with each call, or hashes of everything."""
        if self._hashes is not None:
            self._hashes = [xxhash.xxh3_128_intdigest(as_bytes(parameter)) for parameter in self._parameters]
        elif self._trained:
            parameter = self._trained[self._turn % len(self._trained)]
            start = WINDOW * (self._turn // len(self._trained)) % max(1, parameter.numel())
            self._turn += 1
            self._window = (parameter, start, _window(parameter, start).clone())

    def untracked_write(self) -> nn.Parameter | None:
        """Return a parameter that was changed through NumPy or an old `.data`. Hashing marks it as dirty instead."""
        if before := self._hashes:
            self.sample()
            for alias, old, new in zip(self._aliases, before, self._hashes, strict=True):
                alias.writes += old != new
        if self._window is None:
            return None
        parameter, start, values = self._window
        if any(self.is_dirty(i) for i, other in enumerate(self._parameters) if other is parameter):
            return None
        return None if same_bytes(values, _window(parameter, start)) else parameter

    def is_buffer_dirty(self, index: int) -> bool:
        return self._clean_buffers[index] != self._buffer_stamp(index)

    def stamp(self, index: int) -> WriteStamp:
        """Return a value that changes with every tracked write to the parameter."""
        parameter = self._parameters[index]
        alias = self._aliases[index]
        if alias.exposed_hash is not None:
            alias.check_exposed()
        return parameter.data_ptr(), get_version(parameter), get_version(alias.values), alias.writes

    def _buffer_stamp(self, index: int) -> WriteStamp:
        buffer = self._buffers[index]()
        return () if buffer is None else (id(buffer), get_version(buffer))


class BufferWrites:
    """Finds which of a model's buffers were written in place or replaced. A write through `.data` is not found.

    >>> model = nn.BatchNorm1d(2)
    >>> writes = BufferWrites(model, ["running_mean", "running_var"])
    >>> model.running_var = model.running_var + 1
    >>> writes.take(), writes.take()
    (['running_var'], [])
    """

    def __init__(self, model: nn.Module, names: Iterable[str]) -> None:
        paths = {name: name.rpartition(".") for name in names}
        self._owners = {name: (model.get_submodule(path), key) for name, (path, _, key) in paths.items()}
        self._seen: dict[str, tuple[ref[Tensor], int]] = {}
        self.take()

    def buffer(self, name: str) -> Tensor | None:
        """Return the buffer as it is now, or None if it was removed."""
        module, key = self._owners[name]
        return own_buffers(module).get(key)

    def take(self) -> list[str]:
        """Return the names of the buffers that were written since the last call."""
        written = []
        for name in self._owners:
            if (buffer := self.buffer(name)) is not None:
                seen = self._seen.get(name)
                version = version_or_zero(buffer)
                if seen is None or seen[0]() is not buffer or seen[1] != version:
                    self._seen[name] = ref(buffer), version
                    written.append(name)
        return written


def _window(parameter: nn.Parameter, start: int) -> Tensor:
    return parameter.detach().view(-1)[start : start + WINDOW]
