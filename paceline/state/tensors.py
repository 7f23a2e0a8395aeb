"""Tensors as bytes and back, without a copy where the memory allows it."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from math import prod

import torch
from torch import Tensor, nn

from paceline.errors import FrameError
from paceline.state.layout import WIDTHS

_memcmp = ctypes.CDLL(None).memcmp
_memcmp.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)

Bytes = bytes | bytearray | memoryview


def dtype_name(dtype: torch.dtype) -> str:
    """The name of a dtype, as specs carry it.

    >>> dtype_name(torch.bfloat16)
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def dtype_of(name: str) -> torch.dtype:
    """The dtype called `name`. Raises FrameError for one that is not sent.

    >>> dtype_of("float16")
    torch.float16
    """
    if name not in WIDTHS:
        raise FrameError(f"unknown dtype {name!r}", f"known are {', '.join(WIDTHS)}")
    dtype: torch.dtype = getattr(torch, name)
    return dtype


def flat(tensor: Tensor) -> Tensor:
    """The elements in logical order as one contiguous dimension: a view of the same memory, or else a copy."""
    tensor = tensor.detach()
    if tensor.layout is not torch.strided:
        tensor = tensor.to_dense()
    return tensor.resolve_conj().resolve_neg().contiguous().view(-1)


def as_bytes(tensor: Tensor) -> memoryview:
    """The elements' bytes in logical order. For a contiguous tensor in CPU memory they are that memory, not a copy; the
    view keeps alive whatever it shows."""
    values = flat(tensor).cpu()
    if values.stride(0) != 1:  # with fewer than two elements, any stride counts as contiguous
        values = values.as_strided(values.shape, (1,))
    return values.view(torch.uint8).numpy().data


def same_bytes(one: Tensor, other: Tensor) -> bool:
    """Whether two contiguous CPU tensors of one shape and dtype are the same in every bit. Unlike `torch.equal`, which
    takes three times as long, a NaN is the same as itself.

    >>> same_bytes(torch.tensor([1.0, float("nan")]), torch.tensor([1.0, float("nan")]))
    True
    >>> same_bytes(torch.tensor([0.0]), torch.tensor([-0.0]))
    False
    """
    return one.numel() == other.numel() and not _memcmp(one.data_ptr(), other.data_ptr(), one.nbytes)


def from_bytes(buffer: Bytes, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """A tensor over `buffer`, sharing its memory unless that is read-only.

    Raises FrameError when the buffer is not as long as dtype and shape say.
    """
    view = memoryview(buffer)
    expected = prod(shape) * dtype.itemsize
    if view.nbytes != expected:
        raise FrameError(f"a payload of {view.nbytes} bytes came where {expected} bytes of {dtype} were expected")
    if expected == 0:
        return torch.empty(tuple(shape), dtype=dtype)
    raw = torch.frombuffer(bytearray(view) if view.readonly else view, dtype=torch.uint8)
    return raw.view(dtype).view(tuple(shape))


def on_gradient(parameter: nn.Parameter, hook: Callable[[Tensor], None]) -> None:
    """Call `hook` with the parameter whenever a backward pass has brought it a gradient, also where it needs none at
    present."""
    needs = parameter.requires_grad
    parameter.requires_grad_().register_post_accumulate_grad_hook(hook)
    parameter.requires_grad_(needs)
