"""Warn when a script exports another stage's parameter, as in `weight.detach().cpu().numpy()`, and gets no values."""

from __future__ import annotations

from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from paceline import log
from paceline.errors import ModelError

_CONVERSIONS = {"detach", "cpu", "to", "float", "half", "view", "reshape", "flatten", "contiguous", "t", "transpose"}
_EXPORTS = {"numpy", "__array__", "tolist", "__reduce_ex__"}
_WHAT = "the script exports a parameter of another pipeline stage, which is empty on this rank"
_FIX = "read the weights from model.state_dict(), or load that into an unsplit model"


def watch_exports(parameter: nn.Parameter) -> None:
    """Replace the parameter's `detach`. Its class stays, because optimizers choose their kernels by it."""
    vars(parameter)["detach"] = _Detach(parameter)


class _Detach:
    def __init__(self, parameter: nn.Parameter) -> None:
        self._parameter = parameter

    def __call__(self) -> Tensor:
        value = Tensor.detach(self._parameter)
        return value if value.numel() else value.as_subclass(_Empty)  # Balancing may have moved it to this rank.

    def __reduce__(self) -> NoReturn:
        raise ModelError(_WHAT, _FIX)


class _Empty(Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name in _EXPORTS:
            log.notice(f"The result is incomplete: {_WHAT}; {_FIX}")
        is_converted = name in _CONVERSIONS and isinstance(args[0], cls)
        with torch._C.DisableTorchFunctionSubclass():
            if name in ("__deepcopy__", "__reduce_ex__"):
                args = (args[0].as_subclass(Tensor), *args[1:])
            result = func(*args, **(kwargs or {}))
            return result.as_subclass(cls) if is_converted else result
