"""Tell the code whose inputs are all known from code that may read any variable of the script."""

import builtins
import dis
import functools
import threading
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from torch import nn

from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.model.passes.script_code import enclosed_variables, nested_code
from paceline.utils.torch_private import forward_hooks, forward_pre_hooks

KNOWN_LIBRARIES = frozenset({"torch", "paceline", "accelerate", "peft", "transformers", "bitsandbytes", "diffusers"})
"""Their layers and autograd functions read only their arguments, and the state of the model."""

_KNOWN_IN_TORCH = ("torch.utils.checkpoint", "torch._functorch._aot_autograd")
"""PyTorch's other autograd functions call the script's code, such as a hook or the formula of a custom operator."""

_STATELESS = frozenset({"torch", "math", "time", "contextlib", "functools", "itertools", "operator", "_operator"})

_INTROSPECTION = frozenset({"globals", "eval", "exec", "__import__", "open", "type", "super"})

_WITHOUT_MODES = frozenset({
    nn.Linear, nn.Embedding, nn.Identity, nn.LayerNorm, nn.Conv2d, nn.GELU, nn.ReLU, nn.SiLU,
    nn.ModuleDict, nn.ModuleList, nn.ParameterDict, nn.ParameterList, nn.Sequential,
})  # fmt: skip


def package_of(value: Any) -> str:
    """Return the top-level package that defines a function, a class or an object's class."""
    return str(origin_of(value).__module__).partition(".")[0]


def origin_of(value: Any) -> Any:
    """Return the function or class whose `__module__` says where a value comes from."""
    while isinstance(value, functools.partial):
        value = value.func
    return value if isinstance(getattr(value, "__module__", None), str) else type(value)


def is_known_library(value: Any) -> bool:
    return package_of(value) in KNOWN_LIBRARIES


def is_known_function(function: type) -> bool:
    """Return whether a `torch.autograd.Function` is a known library's, and calls only what its ctx holds."""
    if package_of(function) == "torch":
        return function.__module__.startswith(_KNOWN_IN_TORCH)
    return is_known_library(function)


def is_known_layer(module: nn.Module) -> bool:
    """Return whether a module's class, hooks and callable attributes are known libraries'. It ignores submodules."""
    called = [type(module), *forward_pre_hooks(module).values(), *forward_hooks(module).values()]
    for value in filter(callable, vars(module).values()):
        while isinstance(value, ForwardWrapper):
            value = value.__wrapped__
        called.append(value)
    return all(map(is_known_library, called))


def may_read_mode(module: nn.Module) -> bool:
    """Return False for the usual layers that compute the same in both modes. They are nine tenths of a LoRA model."""
    return type(module) not in _WITHOUT_MODES


@functools.lru_cache(maxsize=1024)
def is_self_contained(function: Any) -> bool:
    """Return whether a function names nothing outside itself but PyTorch, arithmetic, and other such functions.

    Even a global number does not count as constant, because a schedule may assign another.

    >>> is_self_contained(lambda x: abs(x) * 2), is_self_contained(lambda x: x * len(KNOWN_LIBRARIES))
    (True, False)
    """
    pending = [function]
    seen = set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, FunctionType):
            pending += _named_values(value)
        elif isinstance(value, threading.local):
            # An accelerator's backward pass has a thread of its own, so this cannot carry a value from the loop.
            pending += [each for each in vars(type(value)).values() if isinstance(each, FunctionType)]
        elif not _is_stateless(value):
            return False
    return True


def _is_stateless(value: Any) -> bool:
    if isinstance(value, ModuleType):
        return value.__name__.partition(".")[0] in _STATELESS
    if not isinstance(value, type | BuiltinFunctionType):
        return False
    if package_of(value) == "builtins":
        return value.__name__ not in _INTROSPECTION and value is getattr(builtins, value.__name__, None)
    return package_of(value) in _STATELESS


def _named_values(function: FunctionType) -> list[Any]:
    """Return the values of a function's global and enclosing variables, and its mutable default arguments."""
    values = list(enclosed_variables(function).values())
    scope = function.__globals__
    if str(scope.get("__name__")).partition(".")[0] in _STATELESS:  # It may be a decorator, such as `custom_bwd`.
        return [each for each in values if callable(each)]
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    values += [each for each in defaults if not isinstance(each, int | float | str | None)]
    for code in nested_code(function.__code__):
        for instruction in dis.get_instructions(code):
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                values.append(scope.get(instruction.argval, getattr(builtins, instruction.argval, None)))
            elif instruction.opname in ("STORE_GLOBAL", "IMPORT_NAME"):
                values.append(scope)
    return values
