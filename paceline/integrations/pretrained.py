"""Let Transformers' `from_pretrained` load a model on the host if its `device_map` names a device that is too small.

This is outside `huggingface/`, because `paceline run` applies it while Transformers is still being imported.
"""

import contextvars
import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from paceline.model import waiting_blocks
from paceline.utils.log import notice

QUANTIZED_BYTES = {"Params4bit": 0.5625, "Int8Params": 1.0}
"""What an element takes once bitsandbytes has quantized it, with its share of the scales."""

_redirected: contextvars.ContextVar[list[torch.device] | None] = contextvars.ContextVar("redirected")
"""Gets the device that the current `from_pretrained` has asked for, if it loads on the host instead."""

SPREADING_MAPS = ("auto", "balanced", "balanced_low_0")
"""These values of `device_map` divide even a small model among all visible GPUs."""

_spread = weakref.WeakSet[nn.Module]()


def would_fill_all_gpus(model: nn.Module) -> bool:
    """Return whether the model, or one inside it, was loaded with one of the `SPREADING_MAPS`."""
    return any(each in _spread for each in model.modules())


@functools.cache
def load_large_models_on_host(modeling_utils: Any) -> None:
    """Patch `transformers.modeling_utils`. The patches act only in a process that shares its model with others."""
    if hasattr(modeling_utils, "_get_device_map"):
        base = modeling_utils.PreTrainedModel
        modeling_utils._get_device_map = _redirecting(modeling_utils._get_device_map)
        base.from_pretrained = classmethod(_placing(base.from_pretrained.__func__))


def _placing(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def from_pretrained(*args: Any, **kwargs: Any) -> Any:
        devices: list[torch.device] = []
        before = _redirected.set(devices if waiting_blocks.is_split_expected() else None)
        try:
            result = load(*args, **kwargs)
        finally:
            _redirected.reset(before)
        model: nn.Module = result[0] if isinstance(result, tuple) else result
        if kwargs.get("device_map") in SPREADING_MAPS:
            _spread.add(model)
        if devices:
            vars(model).pop("hf_device_map", None)  # accelerate would refuse to train a model that it finds offloaded.
            waiting_blocks.hold_back(model, devices[0])
            nn.Module.to(model, devices[0])  # The model's own `to` may refuse quantized weights.
            _choose_kernels_again(model)
        return result

    return from_pretrained


def _choose_kernels_again(model: Any) -> None:
    """Transformers has chosen the Hub's kernels for the host, and would keep to that device."""
    vars(model).pop("_kernels_device", None)
    if getattr(model, "use_kernels", False) and hasattr(model, "set_use_kernels"):
        model.set_use_kernels(True)


def _redirecting(resolve: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the function that completes a `device_map`, for a model whose weights are still on the meta device."""

    @functools.wraps(resolve)
    def get_device_map(*args: Any, **kwargs: Any) -> Any:
        if (devices := _redirected.get(None)) is None:
            return resolve(*args, **kwargs)
        given = inspect.signature(resolve).bind(*args, **kwargs).arguments
        model = given["model"]
        quantizer = given.get("hf_quantizer")
        is_known = quantizer is None or quantizer.quantization_config.quant_method == "bitsandbytes"
        device = _only_accelerator(given["device_map"], given.get("max_memory"))
        if device is None or not is_known:
            return resolve(*args, **kwargs)
        if waiting_blocks.has_room(device, _loaded_bytes(model)):
            device_map = _without_offloading(functools.partial(resolve, *args, **kwargs))
            if device_map is not None:
                return device_map
        notice(f"{type(model).__name__} is too large for {device}, so its layers stay on the host until it is split")
        devices.append(device)
        return {"": "cpu"}

    return get_device_map


def _without_offloading(resolve: Callable[[], dict[str, Any]]) -> dict[str, Any] | None:
    """Return the library's map, or None if its own margins make it offload layers, which could then not be trained."""
    try:
        device_map = resolve()
    except ValueError as error:
        if "dispatched on the CPU" not in str(error):  # That is how the quantizers refuse such a map.
            raise
        return None
    places = set(device_map.values())
    return None if len(places) > 1 and places & {"cpu", "disk"} else device_map


def _only_accelerator(device_map: Any, max_memory: dict[Any, Any] | None) -> torch.device | None:
    """Return the device that is to hold the whole model, or None if the map names the host or several devices."""
    kind = torch.accelerator.current_accelerator(check_available=True)
    if kind is None or device_map is None:
        return None
    if isinstance(device_map, str):  # "auto" and its variants
        if max_memory and set(max_memory) <= {"cpu", "disk"}:
            return None
        device_map = {"": kind.type}
    place, *others = set(device_map.values())
    if others or place == "disk":
        return None
    device = torch.device(kind.type, place) if isinstance(place, int) else torch.device(place)
    if device.type != kind.type:
        return None
    return device if device.index is not None else torch.device(kind.type, torch.accelerator.current_device_index())


def _loaded_bytes(model: nn.Module) -> float:
    tied = getattr(model, "all_tied_weights_keys", ())  # These are separate tensors until they are loaded.
    weights = [each for name, each in model.named_parameters() if name not in tied]
    return sum(each.numel() * QUANTIZED_BYTES.get(type(each).__name__, each.itemsize) for each in weights)
