"""A tensor whose values are read when they are used, so that a writer can hold a whole state dict and little memory."""

import mmap
import weakref
from collections.abc import Callable, Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor

from paceline.utils.torch_private import DisableTorchFunctionSubclass, tree_map_only

PROPERTIES = ("shape", "dtype", "device", "layout", "ndim", "nbytes", "itemsize", "is_meta", "is_cpu", "requires_grad")
METHODS = (
    "size", "dim", "numel", "nelement", "element_size", "stride", "is_contiguous", "is_conj", "is_neg",
    "is_floating_point", "untyped_storage", "__len__", "__hash__",
)  # fmt: skip
WITHOUT_VALUES = {getattr(Tensor, name).__get__ for name in PROPERTIES} | {getattr(Tensor, name) for name in METHODS}


class DeferredTensor(Tensor):
    """It is only for reading, and only for code that is known not to read its storage.

    Libraries find tied tensors and their sizes through the storage. It therefore has the right size and an address of
    its own, but its pages are never touched.
    """

    _source: str
    _read: Callable[[], Tensor]
    _latest: Callable[[], Tensor | None]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in WITHOUT_VALUES:
            with DisableTorchFunctionSubclass():
                return func(*args, **(kwargs or {}))
        read_args, kwargs = tree_map_only(cls, cls._values_now, (args, kwargs or {}))
        if func is Tensor.data_ptr:  # The caller expects the address to last as long as this tensor.
            args[0]._latest = lambda: read_args[0]  # noqa: SLF001
        return func(*read_args, **kwargs)

    def _values_now(self) -> Tensor:
        if (values := self._latest()) is None:
            self._latest = weakref.ref(values := self._read())
        return values


def deferred(shape: Sequence[int], dtype: torch.dtype, read: Callable[[], Tensor], name: str = "") -> Tensor:
    """Return a tensor that calls `read` for each use. `read` returns a contiguous CPU tensor of this shape and dtype.

    >>> ones = deferred((2,), torch.float32, lambda: print("reading") or torch.ones(2))
    >>> ones.nbytes
    8
    >>> ones + 1
    reading
    tensor([2., 2.])
    """
    if (nbytes := prod(shape) * dtype.itemsize) > mmap.PAGESIZE:  # A shared mapping counts towards no data limit.
        untouched = torch.frombuffer(mmap.mmap(-1, nbytes), dtype=dtype).view(tuple(shape))
    else:
        untouched = torch.empty(tuple(shape), dtype=dtype, device="cpu")
    tensor = untouched.as_subclass(DeferredTensor)
    tensor._source = name  # noqa: SLF001
    tensor._read = read  # noqa: SLF001
    tensor._latest = lambda: None  # noqa: SLF001
    return tensor


def name_of(value: object) -> str:
    """Return the name that a deferred tensor was given, or "" for any other value."""
    return value._source if isinstance(value, DeferredTensor) else ""  # noqa: SLF001


def address_of(tensor: Tensor) -> int:
    """Return an address that tied tensors share, without reading a deferred one."""
    return tensor.untyped_storage().data_ptr() if isinstance(tensor, DeferredTensor) else tensor.data_ptr()
