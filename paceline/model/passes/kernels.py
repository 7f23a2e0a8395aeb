"""Let paceline's dispatch modes observe a pass that has custom kernels.

A dispatch mode sees only PyTorch's operators. Compiled code therefore runs eagerly under it. Of a Triton kernel, it
sees the allocation of the results, and the launcher's calls of `data_ptr()`. A C++ extension shows only the former.
"""

import contextlib
from collections.abc import Callable
from typing import Any, Self

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from paceline.utils.torch_private import TorchDispatchMode, is_forward_grad_enabled, schema_of

_ALLOCATIONS = frozenset({"empty", "empty_strided", "zeros", "ones", "full"})
_EXPORTS = frozenset({"numpy", "tolist", "__array__", "__dlpack__"})


class OperatorMode(TorchDispatchMode):
    """The base of a dispatch mode that must see every operator of the script's pass."""

    supports_higher_order_operators = True

    def on_address(self, tensor: Tensor) -> None:
        """Note that a kernel may read or write this tensor."""

    def on_export(self, tensor: Tensor) -> None:
        """Note that this tensor's values leave PyTorch."""

    @torch.compiler.disable  # PyTorch refuses to set a stance inside a compiled function.
    def __enter__(self) -> Self:
        self._scopes = contextlib.ExitStack()
        # Otherwise, a function with `fullgraph=True` raises, because PyTorch does not compile under a dispatch mode.
        self._scopes.enter_context(torch.compiler.set_stance("force_eager"))
        self._scopes.enter_context(_MemoryAccess(self.on_address, self.on_export))
        super().__enter__()
        return self

    @torch.compiler.disable
    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._scopes.close()


class _MemoryAccess(TorchFunctionMode):
    def __init__(self, on_address: Callable[[Tensor], None], on_export: Callable[[Tensor], None]) -> None:
        super().__init__()
        self._on_address = on_address
        self._on_export = on_export

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name == "data_ptr":
            self._on_address(args[0])
        elif name in _EXPORTS:
            self._on_export(args[0])
        return func(*args, **(kwargs or {}))


def is_higher_order(func: Any) -> bool:
    """Return whether an operator takes functions, as flex attention does. It then has no schema and no tags."""
    return not hasattr(func, "overloadpacket")


def operator_name(func: Any) -> str:
    """Return an operator's name without its overload, and without the underscore of an in-place variant."""
    name: str = getattr(func, "overloadpacket", func).__name__
    return name.rstrip("_")


def named_arguments(func: Any, args: Any, kwargs: dict[str, Any]) -> dict[str, Any]:
    names = [] if is_higher_order(func) else [each.name for each in schema_of(func).arguments]
    return dict(zip(names, args, strict=False)) | kwargs


def reads_only_shape(name: str) -> bool:
    """Return whether an operator needs no values of its operands, as `zeros_like` and `new_empty` do not."""
    return name.endswith("_like") or name.startswith("new_")


def is_allocation(name: str) -> bool:
    """Return whether an operator makes a tensor that a kernel may fill.

    >>> [is_allocation(name) for name in ("empty_like", "new_zeros", "arange")]
    [True, True, False]
    """
    return name.removeprefix("new_").removesuffix("_like") in _ALLOCATIONS


def is_storage_operation(func: Any, args: Any) -> bool:
    """Return whether an operator only wraps a storage or copies it onto itself, as Triton's interpreter does."""
    if func is torch.ops.aten.copy_.default:
        target, source = args[:2]
        if not all(type(each) is Tensor and each.dtype is torch.uint8 for each in (target, source)):
            return False
        storage = target.untyped_storage()
        return storage is source.untyped_storage() and target.numel() == source.numel() == storage.nbytes()
    return operator_name(func) == "set" and len(args) > 1 and not isinstance(args[1], Tensor)


def is_in_custom_function() -> bool:
    """Return whether the `forward` of a `torch.autograd.Function` is running, which turns forward-mode AD off."""
    return not is_forward_grad_enabled() and not torch.is_inference_mode_enabled()
