"""Route every call of `torch.autograd.Function.apply` through its base class, where a patch can see it.

Older versions of PyTorch do that themselves. In newer ones the method is written in C++, so a library's
`kernel = Kernel.apply` would bypass any later patch.
"""

import contextlib
import gc
from collections.abc import Iterator
from types import BuiltinMethodType, CellType, MethodType
from typing import Any

from torch.autograd import Function
from torch.autograd.function import FunctionMeta


def apply(cls: Any, /, *args: Any, **kwargs: Any) -> Any:
    return super(Function, cls).apply(*args, **kwargs)


@contextlib.contextmanager
def through_base_class() -> Iterator[None]:
    """Replace the native method during the block. References that are taken in it stay routed afterwards."""
    function_class: Any = Function
    native = vars(Function)["apply"]
    if isinstance(native, classmethod):
        yield
        return
    function_class.apply = classmethod(apply)
    try:
        yield
    finally:
        function_class.apply = native


def replace_earlier_references() -> None:
    """Route the references that variables, attributes, dicts and lists have taken before `through_base_class`."""
    methods = [each for each in gc.get_objects() if type(each) is BuiltinMethodType and _is_foreign_apply(each)]
    if not methods:
        return
    routed = {id(each): MethodType(apply, each.__self__) for each in methods}
    for holder in gc.get_referrers(*methods):
        if type(holder) is CellType:
            holder.cell_contents = routed[id(holder.cell_contents)]
        elif isinstance(holder, list):
            if holder is not methods:
                holder[:] = [routed.get(id(each), each) for each in holder]
        else:
            values = holder if isinstance(holder, dict) else getattr(holder, "__dict__", {})
            _replace_values(values, routed)


def _is_foreign_apply(method: BuiltinMethodType) -> bool:
    owner = method.__self__
    is_apply = issubclass(type(owner), FunctionMeta) and method.__name__ == "apply"
    return is_apply and not owner.__module__.startswith("torch.")


def _replace_values(values: dict[Any, Any], routed: dict[int, Any]) -> None:
    found = {key: routed[id(value)] for key, value in list(values.items()) if id(value) in routed}
    # A class caches its attributes, so its dict must be changed through it.
    owners = gc.get_referrers(values) if found and "__module__" in values else []
    owner = next((each for each in owners if isinstance(each, type)), None)
    for key, method in found.items():
        if owner is None:
            values[key] = method
        else:
            setattr(owner, key, method)
