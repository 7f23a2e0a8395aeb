"""Follow the layers of bitsandbytes, which keep tensors outside their parameters and change these as they run."""

import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from paceline.model.passes.forward_wrapper import ForwardWrapper
from paceline.utils.torch_private import own_parameters


def keep_formats(model: nn.Module) -> None:
    """Keep the layers from changing a parameter's shape or dtype when they run, because a run has fixed both.

    A layer casts its bias in place. On a CPU with AVX512-BF16, a 4-bit layer that evaluates also repacks its weight.
    """
    if (library := sys.modules.get("bitsandbytes.nn")) is None:
        return
    for layer in model.modules():
        if not isinstance(layer, library.Linear4bit | library.Linear8bitLt):
            continue
        if getattr(layer, "support_avx512bf16_for_cpu", False):
            layer.support_avx512bf16_for_cpu = False
            layer.state_dict()  # It unpacks the weight of a layer that has already evaluated.
        if layer.bias is not None:
            if (dtype := getattr(layer, "compute_dtype", None)) not in (None, layer.bias.dtype):
                layer.bias.data = layer.bias.data.to(dtype)
            _CastBias(layer)
        if isinstance(layer, library.Linear8bitLt):
            _ForgetCall(layer)


class _CastBias(ForwardWrapper):
    """Shows the layer a copy of its bias in the dtype that it wants, which for 8 bits is that of each input."""

    def __call__(self, /, x: Tensor) -> Any:
        layer: Any = self.module
        dtype = getattr(layer, "compute_dtype", None) or x.dtype
        if layer.bias is None or layer.bias.dtype == dtype:
            return self.__wrapped__(x)
        vars(layer)["bias"] = layer.bias.to(dtype)
        try:
            return self.__wrapped__(x)
        finally:
            del vars(layer)["bias"]


class _ForgetCall(ForwardWrapper):
    """An 8-bit layer notes each call's mode and outliers, which would look like effects. No later call reads them."""

    def __call__(self, /, x: Tensor) -> Any:
        state: Any = self.module.state
        was_training = state.is_training
        outliers = state.idx
        try:
            return self.__wrapped__(x)
        finally:
            state.is_training = was_training
            state.idx = outliers


def named_scales(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors that give a quantized weight's integers their values. Every rank keeps all of them."""
    for path, layer in model.named_modules():
        state = getattr(_weight(layer), "quant_state", None)
        owners = {"quant_state": state, "quant_state.state2": getattr(state, "state2", None), **_int8_owners(layer)}
        for name, owner in owners.items():
            for key in ("absmax", "code", "offset", "SCB"):
                if isinstance(scales := getattr(owner, key, None), Tensor):
                    yield f"{path}.{name}.{key}", scales


def weight_parts(model: nn.Module) -> Iterator[Tensor]:
    """Yield the attributes that belong to quantized weights: scales, and an 8-bit layer's second reference."""
    yield from (scales for _, scales in named_scales(model))
    for layer in model.modules():
        for owner in _int8_owners(layer).values():
            if getattr(owner, "CB", None) is not None:
                yield owner.CB


def weight_names(model: nn.Module) -> list[str]:
    """Return the names of the quantized weights."""
    return [f"{path}.weight" for path, layer in model.named_modules() if is_quantized(_weight(layer))]


def is_quantized(weight: Tensor | None) -> bool:
    is_int8 = weight is not None and weight.dtype is torch.int8 and hasattr(weight, "CB")
    return is_int8 or getattr(weight, "quant_state", None) is not None


def move_to(model: nn.Module, device: torch.device) -> None:
    """Let the scales and second references follow parameters that have been copied to `device`."""
    for _, scales in named_scales(model):
        scales.data = scales.to(device)
    for layer in model.modules():
        _follow_weight(layer)


def set_values(model: nn.Module, name: str, tensor: Tensor, values: Tensor) -> None:
    """Give the parameter or buffer called `name` other memory, so that its layer lets go of the present one."""
    tensor.data = values
    if tensor.dtype is torch.int8:
        _follow_weight(model.get_submodule(name.rpartition(".")[0]))


def is_rewrapped(weight: Tensor, other: Tensor | None) -> bool:
    """Return whether `other` is the same 4-bit weight in a new object, as DoRA assigns in every call on a CPU."""
    state = getattr(weight, "quant_state", None)
    return (
        other is not None and state is not None and state is vars(other).get("quant_state") and weight.is_set_to(other)
    )


def _follow_weight(layer: nn.Module) -> None:
    owners = _int8_owners(layer)
    for owner in owners.values():
        if getattr(owner, "CB", None) is not None:
            owner.CB.data = owners["weight"].data


def _int8_owners(layer: nn.Module) -> dict[str, Any]:
    """An 8-bit layer computes with the attributes `CB` and `SCB`. Its first call moves them from weight to state."""
    if (weight := _weight(layer)) is None or weight.dtype is not torch.int8 or not hasattr(weight, "CB"):
        return {}
    return {"weight": weight, "state": getattr(layer, "state", None)}


def _weight(layer: nn.Module) -> Tensor | None:
    """Return the weight that the layer computes with, and not the script's stand-in. TorchScript's table is no dict."""
    return dict.get(own_parameters(layer), "weight") if isinstance(own_parameters(layer), dict) else None
