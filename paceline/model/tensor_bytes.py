"""Convert between tensors and bytes, without copying where possible."""

import ctypes
import functools
from collections.abc import Callable, Sequence
from math import prod

import torch
from torch import Tensor, nn

from paceline.errors import FrameError
from paceline.model.layout import ITEMSIZES
from paceline.utils.posix import libc
from paceline.utils.torch_private import post_accumulate_grad_hooks

_memcmp = libc.memcmp
_memcmp.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)

Bytes = bytes | bytearray | memoryview


def dtype_name(dtype: torch.dtype) -> str:
    """Return a dtype's name as used in specs.

    >>> dtype_name(torch.bfloat16)
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def dtype_of(name: str) -> torch.dtype:
    """Return the dtype called `name`. Raises FrameError if it is unsupported.

    >>> dtype_of("float16")
    torch.float16
    """
    if name not in ITEMSIZES:
        raise FrameError(f"unknown dtype {name!r}", f"known are {', '.join(ITEMSIZES)}")
    dtype: torch.dtype = getattr(torch, name)
    return dtype


def flat(tensor: Tensor) -> Tensor:
    """Return a dense, contiguous, one-dimensional view or copy, in logical order."""
    tensor = tensor.detach()
    if tensor.layout is not torch.strided:
        tensor = tensor.to_dense()
    return tensor.resolve_conj().resolve_neg().contiguous().view(-1)


def as_bytes(tensor: Tensor) -> memoryview:
    """Return the bytes in logical order. They alias a contiguous CPU tensor, and keep its memory alive."""
    values = flat(tensor).cpu()
    if values.stride(0) != 1:  # with fewer than two elements, any stride counts as contiguous
        values = values.as_strided(values.shape, (1,))
    return values.view(torch.uint8).numpy().data


def bytes_to_read(tensor: Tensor) -> memoryview:
    """Like `as_bytes`, but copy a tensor with at most one element.

    PyTorch never again resizes memory that `as_bytes` has exposed, and quantization observers start with such
    placeholders and resize them in their first forward pass.

    >>> bytes(bytes_to_read(flag := torch.ones(1, dtype=torch.uint8))), flag.resize_(99).shape
    (b'\\x01', torch.Size([99]))
    """
    return as_bytes(tensor.detach().clone() if tensor.numel() <= 1 else tensor)


def same_bytes(one: Tensor, other: Tensor) -> bool:
    """Compare contiguous CPU tensors of one dtype bitwise. This is three times as fast as `torch.equal`.

    >>> same_bytes(torch.tensor([1.0, float("nan")]), torch.tensor([1.0, float("nan")]))
    True
    >>> same_bytes(torch.tensor([0.0]), torch.tensor([-0.0]))
    False
    """
    return one.numel() == other.numel() and not _memcmp(one.data_ptr(), other.data_ptr(), one.nbytes)


def from_bytes(buffer: Bytes, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """View `buffer` as a tensor, copying only if it is read-only. Raises FrameError for a wrong size."""
    view = memoryview(buffer)
    expected = prod(shape) * dtype.itemsize
    if view.nbytes != expected:
        raise FrameError(f"a payload of {view.nbytes} bytes came where {expected} bytes of {dtype} were expected")
    if expected == 0:
        return torch.empty(tuple(shape), dtype=dtype, device="cpu")
    raw = torch.frombuffer(bytearray(view) if view.readonly else view, dtype=torch.uint8)
    return raw.view(dtype).view(tuple(shape))


class _GradientHook(functools.partial[None]):
    """Marks a hook as paceline's."""


def own_hook(hook: Callable[[Tensor], None]) -> Callable[[Tensor], None]:
    return _GradientHook(hook)


def is_own_hook(hook: object) -> bool:
    """Return whether `own_hook` or `on_gradient` has made this hook."""
    return isinstance(hook, _GradientHook)


def remove_gradient_hooks(parameters: Sequence[nn.Parameter]) -> None:
    """Undo `on_gradient`, so that a backward pass after the run does not try to send gradients."""
    for parameter in parameters:
        hooks = post_accumulate_grad_hooks(parameter) or {}
        for key in [key for key, hook in hooks.items() if is_own_hook(hook)]:
            del hooks[key]


def on_gradient(parameter: nn.Parameter, hook: Callable[[Tensor], None]) -> None:
    """Register a post-accumulate-grad hook, even if the parameter is currently frozen."""
    needs = parameter.requires_grad
    parameter.requires_grad_().register_post_accumulate_grad_hook(_GradientHook(hook))
    parameter.requires_grad_(needs)
